// Gradients of the `grid` profile's attention on Hopper; attention_backward_grid.cuh has the
// algorithm. Launcher: crates/kernels/src/backend/cuda/attention/grid.rs.
//
// One warpgroup loads tiles. Two others compute, each for 64 of the block's rows. While one of them
// computes and rounds its factors, the tensor cores multiply for the other.

#include "attention/attention_backward_grid.cuh"
#include "attention/attention_wgmma.cuh"

using namespace attention_grid;

namespace {

constexpr int THREADS = 3 * 128;
static_assert(blocks::BACKWARD_GRID_WGMMA.threads == THREADS);

#ifdef HOPPER

using namespace attention_wgmma;

// Shared memory has two tiles of each computing warpgroup, then stages with the three `Operands`.
constexpr int OWN_TILES = 4, STAGES = 3;
static_assert(blocks::BACKWARD_GRID_WGMMA.head_rows == (OWN_TILES + STAGES * 3) * 64);

struct Barriers {
  uint64_t own;
  Ring<STAGES> stages;
};

template <int D> __device__ __forceinline__ bf16* stage(bf16* shared, unsigned index) {
  return shared + (OWN_TILES + index % STAGES * 3) * TILE<D>;
}

template <int D, Gradient G>
__device__ __forceinline__ void produce(const Task<G>& task, bf16* shared, Barriers& barriers,
                                        const TensorMap& by_rows, const TensorMap& by_columns) {
  prefetch_map(by_rows);
  prefetch_map(by_columns);
  constexpr int TILE_BYTES = TILE<D> * sizeof(bf16), ROW_TILES = Task<G>::NEEDS_DP ? 2 : 1;
  auto fetch_rows = [&](bf16* to, uint64_t* full, Operands heads, int first) {
    int row = task.document.first_row + first;
    fetch<D>(to, by_rows, full, heads.scores * D, row);
    if (task.NEEDS_DP) fetch<D>(to + TILE<D>, by_rows, full, heads.dp * D, row);
  };
  barrier_expect(&barriers.own, 2 * ROW_TILES * TILE_BYTES);
  fetch_rows(shared, &barriers.own, task.own(), task.first_own());
  fetch_rows(shared + 2 * TILE<D>, &barriers.own, task.own(), task.first_own() + TILE_ROWS);
  Position at = task.begin();
#pragma unroll 1
  for (int index = 0; index < task.tiles(); index++, at = task.next(at)) {
    uint64_t* full = barriers.stages.acquire(index, (ROW_TILES + 1) * TILE_BYTES);
    bf16* to = stage<D>(shared, index);
    Operands heads = task.streamed(at);
    fetch_rows(to, full, heads, at.first);
    fetch<D>(to + 2 * TILE<D>, by_columns, full, heads.product * D, task.document.first_row + at.first);
  }
}

template <int D, Gradient G>
__device__ __forceinline__ void add_tile(float (&sums)[D / 2], const Task<G>& task, const bf16* own,
                                         const bf16* tile, int row, Position at) {
  float4 lines[TILE_ROWS / 8];
#pragma unroll
  for (int j = 0; j < TILE_ROWS / 8; j++) lines[j] = task.load_lines(row, at, j);
  float s[32] = {}, dp[32] = {};
  wgmma_begin();
  along_heads<D>(s, own, tile, Start::Zero);
  if (task.NEEDS_DP) along_heads<D>(dp, own + TILE<D>, tile + TILE<D>, Start::Zero);
  wgmma_commit();
  wgmma_wait<0>();
  settle(s);
  if (task.NEEDS_DP) settle(dp);
#pragma unroll
  for (int x = 0; x < 32; x++) s[x] = task.factor(x, s[x], dp[x], lines[x / 4]);
  task.mask(s, row, at);
  uint32_t factors[TILE_ROWS / 16][4];
  grid::round_fragments(factors, s);
  float exact[D / 2] = {};
  wgmma_begin();
  over_rows<D>(exact, factors, tile + 2 * TILE<D>, Start::Zero);
  wgmma_commit();
  wgmma_wait<0>();
  settle(exact);
#pragma unroll
  for (int x = 0; x < D / 2; x++) sums[x] += exact[x];
}

template <int D, Gradient G>
__device__ __forceinline__ void backward(const Task<G>& task, const TensorMap& by_rows,
                                         const TensorMap& by_columns) {
  __shared__ Barriers barriers;
  if (task.tokens() == 0) return;
  bf16* shared = aligned_shared();
  int warp_group = warp_group_index();
  if (threadIdx.x == 0) {
    barrier_init(&barriers.own, 1);
    barriers.stages.init();
    barriers_made();
  }
  __syncthreads();
  if (warp_group == 0) {
    give_registers<40>();
    if (threadIdx.x == 0) produce<D>(task, shared, barriers, by_rows, by_columns);
    return;
  }

  take_registers<232>();
  int half = warp_group - 1, first = task.first_own() + half * TILE_ROWS;
  int row = first + threadIdx.x / 32 % 4 * 16 + threadIdx.x % 32 / 4;
  const bf16* own = shared + half * 2 * TILE<D>;
  float sums[D / 2] = {};
  barrier_wait(&barriers.own, 0);
  Position at = task.begin();
  for (int index = 0; index < task.tiles(); index++, at = task.next(at)) {
    barriers.stages.wait(index);
    if (task.meets(first, at)) add_tile<D>(sums, task, own, stage<D>(shared, index), row, at);
    barriers.stages.release(index);
  }
  task.store(sums, row);
}

#define BODY(GRADIENT, D)                                                                         \
  Task<Gradient::GRADIENT> task{                                                                  \
      dqkv, lines, find_document(table, seq_len), heads, kv_heads, head_dim, line_len, c, scale}; \
  backward<D>(task, by_rows, by_columns);
#else
#define BODY(GRADIENT, D)
#endif

}  // namespace

#define BACKWARD(NAME, GRADIENT, D)                                                               \
  extern "C" __global__ void __launch_bounds__(THREADS, 1)                                        \
      attention_backward_##NAME##_grid_wgmma_##D(                                                 \
          const __grid_constant__ TensorMap by_rows, const __grid_constant__ TensorMap by_columns,\
          bf16* dqkv, const float2* lines, const int4* table, int seq_len, int heads,             \
          int kv_heads, int head_dim, int line_len, float c, float scale) {                       \
    BODY(GRADIENT, D)                                                                             \
  }
FOR_EACH_GRADIENT(BACKWARD)
