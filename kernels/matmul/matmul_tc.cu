// Matmuls of the profiles `bf16` and `grid` on tensor cores with mma.sync:
// docs/internals/arithmetic.md, 16.4 and 21.3. Launcher: crates/kernels/src/backend/cuda/matmul/.
// This version runs on all supported GPUs.
//
//   forward           out(M,N)  = bf([out +] A(M,K) . B(N,K)^T)   both operands run along k
//   backward_input    out(M,N)  = bf(A(M,K) . B(K,N))
//   backward_weight   out(M,N)  = [out +] A(K,M)^T . B(K,N)   f32
//
// A thread block owns a tile of outputs for all of k, and loads its inputs in tiles of k. In `grid`
// they come from matmul_round.cu.

#include "common/blocks.cuh"
#include "common/grid.cuh"
#include "common/tensor_core.cuh"
#include "matmul/store_sums.cuh"

namespace blocks {
#include "matmul/blocks.inc"
}

namespace {

// A tile's rows (TILE_M) and the depth of the pipeline (STAGES) differ between the kernels.
constexpr int TILE_N = 128, TILE_K = 32;
// In `bf16`, each warp owns 64 x 64 outputs. With smaller tiles, shared memory cannot deliver
// the fragments as fast as the tensor cores use them. But `grid` has two sums for each output, so
// its registers hold only 64 x 32.
constexpr int WARP_M = 64;
template <Arithmetic A> constexpr int WARP_N = A == Arithmetic::Grid ? 32 : 64;
template <Arithmetic A, int TILE_M>
constexpr int THREADS = TILE_M / WARP_M * TILE_N / WARP_N<A> * 32;
// Neighbouring blocks share this many tiles of rows before advancing in N, so their inputs stay in
// L2.
constexpr int GROUP_M = 8;

// How an operand is stored: along k, or across it (rows of k).
enum class Layout { Along, Across };

// Offset of a chunk of 8 elements in a tile. Chunks are swizzled, so that the eight rows of an
// ldmatrix are in different banks. Along: (OUTER rows, 4 chunks of k). Across: (32 rows of k,
// OUTER / 8 chunks).
template <Layout L, int OUTER> __device__ __forceinline__ int chunk_offset(int row, int chunk) {
  return L == Layout::Along ? row * TILE_K + ((chunk ^ (row >> 1 & 3)) * 8)
                            : row * OUTER + ((chunk ^ (row & 7)) * 8);
}

// Loads the tile at (outer0, k0) of an operand. `outer` is its number of rows (or columns) of
// outputs. All threads share the chunks. Elements outside of the operand are zero.
template <Arithmetic A, Layout L, bool ALIGNED, int OUTER, int BLOCK>
__device__ __forceinline__ void fetch(bf16* tile, const bf16* from, int outer, int k, int outer0,
                                      int k0) {
  constexpr int CHUNKS = L == Layout::Along ? TILE_K / 8 : OUTER / 8, ROWS = BLOCK / CHUNKS;
  // The operand and the tile's corner, as they are stored.
  int rows = L == Layout::Along ? outer : k, columns = L == Layout::Along ? k : outer;
  if (A == Arithmetic::Grid) columns = (columns + 7) / 8 * 8;
  int row0 = L == Layout::Along ? outer0 : k0, column0 = L == Layout::Along ? k0 : outer0;
  int row = threadIdx.x / CHUNKS, chunk = threadIdx.x % CHUNKS, column = column0 + chunk * 8;
  static_assert(ROWS % 8 == 0, "all chunks of a thread have the same swizzle");
  tile += chunk_offset<L, OUTER>(row, chunk);
  from += (int64_t)(row0 + row) * columns + column;
#pragma unroll(ALIGNED ? 4 : 1)
  for (int turn = 0; turn < OUTER * TILE_K / 8 / BLOCK; turn++) {
    bool inside = row0 + row + turn * ROWS < rows && column < columns;
    if (ALIGNED) {
      cp_async_16(shared_address(tile, turn * BLOCK * 8), from, inside);
    } else {
      bf16* to = tile + turn * BLOCK * 8;
      for (int i = 0; i < 8; i++) to[i] = inside && column + i < columns ? from[i] : bf16_zero();
    }
    from += (int64_t)ROWS * columns;
  }
}

// Loads the 16 x 16 elements at (outer, k) of a tile. This lane points to a row of the 8 x 8 matrix
// that is number `outer_half` along the outputs and `k_half` along k.
template <Layout L, int OUTER>
__device__ __forceinline__ void load_matrices(uint32_t (&x)[4], const bf16* tile, int outer, int k,
                                              int outer_half, int k_half) {
  if (L == Layout::Along) {
    tile += chunk_offset<L, OUTER>(threadIdx.x % 8 + outer_half * 8, k / 8 + k_half);
    ldmatrix_x4(x, shared_address(tile, outer * TILE_K));
  } else {
    tile += chunk_offset<L, OUTER>(threadIdx.x % 8 + k_half * 8, outer / 8 + outer_half);
    ldmatrix_x4_trans(x, shared_address(tile, k * OUTER));
  }
}

// The m16 x k16 fragment of A at (row, k) of a tile.
template <Layout L, int OUTER>
__device__ __forceinline__ void load_a(uint32_t (&a)[4], const bf16* tile, int row, int k) {
  load_matrices<L, OUTER>(a, tile, row, k, threadIdx.x / 8 % 2, threadIdx.x / 16 % 2);
}

// Two n8 x k16 fragments of B, at (column, k) and (column + 8, k) of a tile.
template <Layout L, int OUTER>
__device__ __forceinline__ void load_b(uint32_t (&b)[4], const bf16* tile, int column, int k) {
  load_matrices<L, OUTER>(b, tile, column, k, threadIdx.x / 16 % 2, threadIdx.x / 8 % 2);
}

// Adds the product of one tile of k to the sums of a warp, which begin at (row, column).
template <Layout LA, Layout LB, int TILE_M, int N>
__device__ __forceinline__ void multiply(float (&sums)[4][N][4], const bf16* stage, int row,
                                         int column) {
#pragma unroll
  for (int step = 0; step < TILE_K; step += 16) {
    // A step beyond k adds zeros only, and changes no sum.
    uint32_t fa[4][4], fb[N / 2][4];
#pragma unroll
    for (int i = 0; i < 4; i++) load_a<LA, TILE_M>(fa[i], stage, row + 16 * i, step);
#pragma unroll
    for (int j = 0; j < N / 2; j++) {
      load_b<LB, TILE_N>(fb[j], stage + TILE_M * TILE_K, column + 16 * j, step);
    }
#pragma unroll
    for (int i = 0; i < 4; i++) {
#pragma unroll
      for (int j = 0; j < N; j++) {
        mma_m16n8k16(sums[i][j], fa[i], fb[j / 2][j % 2 * 2], fb[j / 2][j % 2 * 2 + 1]);
      }
    }
  }
}

// One block per tile of outputs.
template <Arithmetic A, Layout LA, Layout LB, bool ALIGNED, int TILE_M, int STAGES, class Out>
__device__ __forceinline__ void product(Out* out, const bf16* a, const bf16* b, int m, int n, int k,
                                        bool existing) {
  DYNAMIC_SHARED(bf16, shared);
  int tiles_m = (m + TILE_M - 1) / TILE_M, tiles_n = (n + TILE_N - 1) / TILE_N;
  int group = blockIdx.x / (GROUP_M * tiles_n), in_group = blockIdx.x % (GROUP_M * tiles_n);
  int group_m = min(GROUP_M, tiles_m - group * GROUP_M);
  int m0 = (group * GROUP_M + in_group % group_m) * TILE_M, n0 = in_group / group_m * TILE_N;
  constexpr int WARPS_N = TILE_N / WARP_N<A>, N = WARP_N<A> / 8;
  int warp = threadIdx.x / 32;
  int warp_m = warp / WARPS_N * WARP_M, warp_n = warp % WARPS_N * WARP_N<A>;

  auto stage = [&](int tile) { return shared + tile % STAGES * (TILE_M + TILE_N) * TILE_K; };
  auto fetch_stage = [&](int tile) {
    constexpr int BLOCK = THREADS<A, TILE_M>;
    fetch<A, LA, ALIGNED, TILE_M, BLOCK>(stage(tile), a, m, k, m0, tile * TILE_K);
    fetch<A, LB, ALIGNED, TILE_N, BLOCK>(stage(tile) + TILE_M * TILE_K, b, n, k, n0, tile * TILE_K);
  };
  int tiles_k = (k + TILE_K - 1) / TILE_K;
  for (int tile = 0; tile < STAGES - 1; tile++) {
    if (tile < tiles_k) fetch_stage(tile);
    cp_async_commit();
  }
  auto add_tiles = [&](float(&sums)[4][N][4], int begin, int end) {
    for (int tile = begin; tile < end; tile++) {
      cp_async_wait<STAGES - 2>();
      // All parts of this tile are loaded, and all threads have finished reading the previous one.
      __syncthreads();
      if (tile + STAGES - 1 < tiles_k) fetch_stage(tile + STAGES - 1);
      cp_async_commit();
      multiply<LA, LB, TILE_M>(sums, stage(tile), warp_m, warp_n);
    }
  };
  float sums[4][N][4] = {};
  Output<Out> output{out, m, n, existing};
  if constexpr (A == Arithmetic::Bf16) {
    add_tiles(sums, 0, tiles_k);
  } else {
#pragma unroll
    for (int i = 0; i < 4; i++) load_sums(output, flat(sums[i]), m0 + warp_m + 16 * i, n0 + warp_n);
    output.existing = false;
    for (int tile = 0; tile < tiles_k; tile += grid::GROUP / TILE_K) {
      float exact[4][N][4] = {};
      add_tiles(exact, tile, min(tile + grid::GROUP / TILE_K, tiles_k));
#pragma unroll
      for (int x = 0; x < 16 * N; x++) flat(sums[x % 4])[x / 4] += flat(exact[x % 4])[x / 4];
    }
  }
  cp_async_wait<0>();
#pragma unroll
  for (int i = 0; i < 4; i++) store_sums(output, flat(sums[i]), m0 + warp_m + 16 * i, n0 + warp_n);
}

}  // namespace

#define PRODUCT(NAME, A, ALIGNED, BLOCK, OUT, LA, LB)                                          \
  extern "C" __global__ void __launch_bounds__(blocks::BLOCK.threads)                          \
      NAME(OUT* out, const bf16* a, const bf16* b, int m, int n, int k, int existing) {        \
    constexpr TileBlock B = blocks::BLOCK;                                                     \
    static_assert(B.columns == TILE_N && B.threads == THREADS<Arithmetic::A, B.rows>);         \
    constexpr int STAGES = B.shared_bytes / ((B.rows + TILE_N) * TILE_K * sizeof(bf16));       \
    product<Arithmetic::A, Layout::LA, Layout::LB, ALIGNED, B.rows, STAGES>(out, a, b, m, n,   \
                                                                            k, existing != 0); \
  }

// `_tc` needs rows of a multiple of 8 elements (16 bytes), and `_tc_any` accepts any length. Those
// of `_grid` are padded. The launch parameter `matmul_mma_tile` chooses among the other tiles.
#define TC_PRODUCT(NAME, OUT, LA, LB)                                 \
  PRODUCT(NAME##_tc, Bf16, true, MMA, OUT, LA, LB)                    \
  PRODUCT(NAME##_deep_tc, Bf16, true, DEEP_MMA, OUT, LA, LB)          \
  PRODUCT(NAME##_tall_tc, Bf16, true, TALL_MMA, OUT, LA, LB)          \
  PRODUCT(NAME##_tc_any, Bf16, false, MMA, OUT, LA, LB)               \
  PRODUCT(NAME##_grid, Grid, true, GRID_MMA, OUT, LA, LB)             \
  PRODUCT(NAME##_deep_grid, Grid, true, DEEP_GRID_MMA, OUT, LA, LB)   \
  PRODUCT(NAME##_short_grid, Grid, true, SHORT_GRID_MMA, OUT, LA, LB)

TC_PRODUCT(matmul_forward, bf16, Along, Along)
TC_PRODUCT(matmul_backward_input, bf16, Along, Across)
TC_PRODUCT(matmul_backward_weight, float, Across, Across)
