// Matmuls of the profiles `bf16` and `grid` on Hopper with TMA, warp groups and wgmma:
// docs/internals/arithmetic.md, 16.4 and 21.3. Launcher: crates/kernels/src/backend/cuda/matmul/.
// matmul_tc.cu gives the same bits.
//
// A block owns 128 x 256 outputs for all of k. One warp group loads: its first thread waits for a
// free stage and requests tiles of 64 elements of k from the TMA. Two other warp groups compute 64
// x 256 outputs each, as two accumulators of 64 x 128. The `_narrow` kernels have only the left one.

#include "common/blocks.cuh"
#include "common/grid.cuh"
#include "common/hopper.cuh"
#include "matmul/store_sums.cuh"

namespace blocks {
#include "matmul/blocks.inc"
}

namespace {

constexpr int THREADS = 3 * 128;

#ifdef HOPPER

using namespace hopper;

constexpr int TILE_M = 128, TILE_K = 64;
// A box has 64 elements of k by 64 rows, or 64 rows by 64 elements of k: 8 KiB.
constexpr int BOX = 64 * 64;
// Neighbouring blocks share this many tiles of rows before advancing in N, so their inputs stay in
// L2.
constexpr int GROUP_M = 8;

// How an operand is stored: along k, or across it (rows of k).
enum class Layout { Along, Across };

// Loads COUNT boxes that are consecutive along the outputs.
template <Layout L, int COUNT>
__device__ __forceinline__ void fetch(bf16* to, const TensorMap& map, uint64_t* full, int outer0,
                                      int k0) {
#pragma unroll
  for (int box = 0; box < COUNT; box++) {
    int outer = outer0 + 64 * box;
    if (L == Layout::Along) fetch_box(to + box * BOX, map, full, k0, outer, 0);
    else fetch_box(to + box * BOX, map, full, outer, k0, 0);
  }
}

// Elements from one step of 16 to the next within a box.
template <Layout L> constexpr int STEP_ELEMENTS = L == Layout::Along ? 16 : 16 * 64;

// The first row and column of this block's outputs.
template <int TILE_N> __device__ __forceinline__ int2 tile_corner(int m, int n) {
  int tiles_m = (m + TILE_M - 1) / TILE_M, tiles_n = (n + TILE_N - 1) / TILE_N;
  int group = blockIdx.x / (GROUP_M * tiles_n), in_group = blockIdx.x % (GROUP_M * tiles_n);
  int group_m = min(GROUP_M, tiles_m - group * GROUP_M);
  return {(group * GROUP_M + in_group % group_m) * TILE_M, in_group / group_m * TILE_N};
}

// `bf16`: each output is one chain over ascending k, in steps of 16.
template <Layout LA, Layout LB, int TILE_N, int SHARED_BYTES, class Out>
__device__ __forceinline__ void product(Out* out, const TensorMap& map_a, const TensorMap& map_b,
                                        int m, int n, int k, bool existing) {
  constexpr int STAGE_ELEMENTS = (TILE_M + TILE_N) * TILE_K;
  constexpr int STAGES = (SHARED_BYTES - 1024) / (STAGE_ELEMENTS * sizeof(bf16));
  bf16* stages = aligned_shared();
  __shared__ uint64_t full[STAGES], empty[STAGES];
  auto [m0, n0] = tile_corner<TILE_N>(m, n);
  int tiles_k = (k + TILE_K - 1) / TILE_K, warp_group = threadIdx.x / 128;

  if (threadIdx.x == 0) {
    prefetch_map(map_a);
    prefetch_map(map_b);
    for (int i = 0; i < STAGES; i++) {
      barrier_init(&full[i], 1);
      barrier_init(&empty[i], 2);
    }
    barriers_made();
  }
  __syncthreads();

  if (warp_group == 0) {
    give_registers<40>();
    if (threadIdx.x == 0) {
      for (int tile = 0; tile < tiles_k; tile++) {
        int i = tile % STAGES, turn = tile / STAGES;
        if (turn > 0) barrier_wait(&empty[i], (turn - 1) & 1);
        bf16 *tile_a = stages + i * STAGE_ELEMENTS, *tile_b = tile_a + TILE_M * TILE_K;
        barrier_expect(&full[i], STAGE_ELEMENTS * sizeof(bf16));
        fetch<LA, TILE_M / 64>(tile_a, map_a, &full[i], m0, tile * TILE_K);
        fetch<LB, TILE_N / 64>(tile_b, map_b, &full[i], n0, tile * TILE_K);
      }
    }
    return;
  }

  take_registers<232>();
  int half = warp_group - 1;
  float left[64] = {}, right[64] = {};
  for (int tile = 0; tile < tiles_k; tile++) {
    int i = tile % STAGES;
    barrier_wait(&full[i], tile / STAGES & 1);
    const bf16 *tile_a = stages + i * STAGE_ELEMENTS + half * BOX;
    const bf16 *tile_b = stages + i * STAGE_ELEMENTS + TILE_M * TILE_K;
    wgmma_begin();
    // Steps beyond k would add zeros only, and change no sum.
#pragma unroll
    for (int step = 0; step < TILE_K / 16; step++) {
      uint64_t a = operand(tile_a + step * STEP_ELEMENTS<LA>, 0);
      const bf16* b = tile_b + step * STEP_ELEMENTS<LB>;
      constexpr int TA = LA == Layout::Across, TB = LB == Layout::Across;
      wgmma_m64n128k16<TA, TB>(left, a, operand(b, BOX * sizeof(bf16)));
      if constexpr (TILE_N > 128) {
        wgmma_m64n128k16<TA, TB>(right, a, operand(b + 2 * BOX, BOX * sizeof(bf16)));
      }
    }
    wgmma_commit();
    // The previous tile is no longer needed.
    wgmma_wait<1>();
    if (tile > 0 && threadIdx.x % 128 == 0) barrier_arrive(&empty[(tile - 1) % STAGES]);
  }
  wgmma_wait<0>();

  const Output<Out> output{out, m, n, existing};
  int row = m0 + half * 64 + threadIdx.x / 32 % 4 * 16;
  store_sums(output, left, row, n0);
  if constexpr (TILE_N > 128) store_sums(output, right, row, n0 + 128);
}

// `grid`: registers have room for the exact sums of only one accumulator. So a group of k is
// multiplied for the left 128 columns, and then for the right ones. Its tiles of A stay in shared
// memory meanwhile, so they have their own ring, and the block loads no more than in `bf16`.
constexpr int GROUP_TILES = grid::GROUP / TILE_K, SLOT = 2 * BOX;
constexpr unsigned A_SLOTS = 2 * GROUP_TILES, B_SLOTS = 6;

struct GridRings {
  Ring<A_SLOTS> a;
  Ring<B_SLOTS> b;
};

// The position of a loading or a computing thread in the rings.
template <Layout LA, Layout LB> struct GridPipeline {
  GridRings& rings;
  bf16* shared;
  int tiles_k;
  // 1 if the right columns are beyond the output, else 2.
  int sides;
  unsigned b_index = 0;

  __device__ bf16* a_slot(unsigned tile) const { return shared + tile % A_SLOTS * SLOT; }
  __device__ bf16* b_slot() const { return shared + (A_SLOTS + b_index % B_SLOTS) * SLOT; }

  // Loads what `add_group` reads for the same `first` and `side`.
  __device__ __forceinline__ void load_group(const TensorMap& map_a, const TensorMap& map_b,
                                             int2 corner, int first, int side) {
#pragma unroll 1
    for (int tile = first; tile < min(first + GROUP_TILES, tiles_k); tile++, b_index++) {
      if (side == 0) {
        uint64_t* full = rings.a.acquire(tile, SLOT * sizeof(bf16));
        fetch<LA, 2>(a_slot(tile), map_a, full, corner.x, tile * TILE_K);
      }
      uint64_t* full = rings.b.acquire(b_index, SLOT * sizeof(bf16));
      fetch<LB, 2>(b_slot(), map_b, full, corner.y + 128 * side, tile * TILE_K);
    }
  }

  // Adds the group that begins with tile `first` to the `sums` of a side and a half of the rows.
  __device__ __forceinline__ void add_group(float (&sums)[64], float (&exact)[64], int half,
                                            int first, int side) {
    int tile = first;
    auto release_previous = [&] {
      rings.b.release(b_index - 1);
      if (side == sides - 1) rings.a.release(tile - 1);
    };
#pragma unroll 1
    for (; tile < min(first + GROUP_TILES, tiles_k); tile++, b_index++) {
      if (side == 0) rings.a.wait(tile);
      rings.b.wait(b_index);
      uint64_t a = operand(a_slot(tile) + half * BOX, 0), b = operand(b_slot(), BOX * sizeof(bf16));
      wgmma_begin();
#pragma unroll
      for (int step = 0; step < TILE_K / 16; step++) {
        Start start = tile == first && step == 0 ? Start::Zero : Start::Existing;
        wgmma_m64n128k16<LA == Layout::Across, LB == Layout::Across>(exact, a, b, start);
        a = further(a, STEP_ELEMENTS<LA> * sizeof(bf16));
        b = further(b, STEP_ELEMENTS<LB> * sizeof(bf16));
      }
      wgmma_commit();
      wgmma_wait<1>();
      if (tile > first) release_previous();
    }
    wgmma_wait<0>();
    settle(exact);
    release_previous();
#pragma unroll
    for (int x = 0; x < 64; x++) sums[x] += exact[x];
  }
};

template <Layout LA, Layout LB, int TILE_N, int SHARED_BYTES, class Out>
__device__ __forceinline__ void grid_product(Out* out, const TensorMap& map_a,
                                             const TensorMap& map_b, int m, int n, int k,
                                             bool existing) {
  __shared__ GridRings rings;
  int2 corner = tile_corner<TILE_N>(m, n);
  int tiles_k = (k + TILE_K - 1) / TILE_K, sides = TILE_N > 128 && corner.y + 128 < n ? 2 : 1;
  static_assert(SHARED_BYTES == (A_SLOTS + B_SLOTS) * SLOT * sizeof(bf16) + 1024);
  GridPipeline<LA, LB> pipeline{rings, aligned_shared(), tiles_k, sides};
  int warp_group = warp_group_index();
  if (threadIdx.x == 0) {
    prefetch_map(map_a);
    prefetch_map(map_b);
    rings.a.init();
    rings.b.init();
    barriers_made();
  }
  __syncthreads();

  if (warp_group == 0) {
    give_registers<40>();
    for (int first = 0; threadIdx.x == 0 && first < tiles_k; first += GROUP_TILES) {
      for (int side = 0; side < sides; side++) {
        pipeline.load_group(map_a, map_b, corner, first, side);
      }
    }
    return;
  }

  take_registers<232>();
  int half = warp_group - 1, row = corner.x + half * 64 + threadIdx.x / 32 % 4 * 16;
  float left[64] = {}, right[64] = {}, exact[64] = {};
  Output<Out> output{out, m, n, existing};
  load_sums(output, left, row, corner.y);
  if constexpr (TILE_N > 128) load_sums(output, right, row, corner.y + 128);
  output.existing = false;
  settle(exact);
  for (int first = 0; first < tiles_k; first += GROUP_TILES) {
    pipeline.add_group(left, exact, half, first, 0);
    if (sides == 2) pipeline.add_group(right, exact, half, first, 1);
  }
  store_sums(output, left, row, corner.y);
  if constexpr (TILE_N > 128) store_sums(output, right, row, corner.y + 128);
}

#define BODY(FUNCTION, BLOCK, LA, LB)                              \
  static_assert(BLOCK.rows == TILE_M && BLOCK.threads == THREADS); \
  FUNCTION<Layout::LA, Layout::LB, BLOCK.columns, BLOCK.shared_bytes>( \
      out, a, b, m, n, k, existing != 0);
#else
#define BODY(FUNCTION, BLOCK, LA, LB)
#endif

}  // namespace

// The maps describe A and B as they are stored, with boxes of 64 by 64 elements swizzled by 128
// bytes.
#define PRODUCT(NAME, FUNCTION, BLOCK, OUT, LA, LB)                                            \
  extern "C" __global__ void __launch_bounds__(THREADS, 1)                                     \
      NAME(OUT* out, const __grid_constant__ TensorMap a, const __grid_constant__ TensorMap b, \
           int m, int n, int k, int existing) {                                                \
    BODY(FUNCTION, blocks::BLOCK, LA, LB)                                                      \
  }
#define WGMMA_PRODUCT(NAME, OUT, LA, LB)                            \
  PRODUCT(NAME##_wgmma, product, WGMMA, OUT, LA, LB)                \
  PRODUCT(NAME##_narrow_wgmma, product, NARROW_WGMMA, OUT, LA, LB)  \
  PRODUCT(NAME##_grid_wgmma, grid_product, GRID_WGMMA, OUT, LA, LB) \
  PRODUCT(NAME##_narrow_grid_wgmma, grid_product, NARROW_GRID_WGMMA, OUT, LA, LB)
WGMMA_PRODUCT(matmul_forward, bf16, Along, Along)
WGMMA_PRODUCT(matmul_backward_input, bf16, Along, Across)
WGMMA_PRODUCT(matmul_backward_weight, float, Across, Across)
