// Gradients of the `grid` profile's attention with mma.sync; attention_backward_grid.cuh has the
// algorithm. Launcher: crates/kernels/src/backend/cuda/attention/grid.rs.
//
// Each of eight warps keeps its 16 rows of the left operands in registers. Tiles pass through two
// stages: one is loaded while the other is used.

#include "attention/attention_backward_grid.cuh"

using namespace attention_grid;
using namespace attention_tc;

namespace {

constexpr int THREADS = 256;
static_assert(blocks::BACKWARD_GRID_MMA.threads == THREADS);
// A stage has the three `Operands` of a tile, from these rows on.
constexpr int SCORES = 0, DP = TILE_ROWS, PRODUCT = 2 * TILE_ROWS, STAGE_ROWS = 3 * TILE_ROWS;
static_assert(blocks::BACKWARD_GRID_MMA.head_rows == 2 * STAGE_ROWS);

// Starts to load 64 tokens of a head of `matrix`, from token `first` on.
template <int D, Gradient G>
__device__ __forceinline__ void fetch_head(bf16* to, const bf16* matrix, const Task<G>& task,
                                           int head, int first) {
  int stride = 2 * (task.heads + task.kv_heads) * D;
  matrix += (int64_t)task.document.first_row * stride + head * D;
  fetch<D, TILE_ROWS, THREADS>(to, matrix, stride, first, task.tokens());
}

// sums (16 x 16) += the warp's own rows times 16 rows of a stage, from `row` on.
template <int D>
__device__ __forceinline__ void multiply(float (&sums)[2][4], const uint32_t (&own)[D / 16][4],
                                         const bf16* stage, int row) {
#pragma unroll
  for (int d = 0; d < D / 16; d++) {
    uint32_t b[4];
    load_b<D>(b, stage, row, 16 * d);
    mma_m16n8k16(sums[0], own[d], b[0], b[1]);
    mma_m16n8k16(sums[1], own[d], b[2], b[3]);
  }
}

template <int D, Gradient G>
__device__ __forceinline__ void backward(Task<G> task, const bf16* by_rows, const bf16* by_columns) {
  DYNAMIC_SHARED(bf16, shared);
  if (task.tokens() == 0) return;
  __shared__ SharedDocument kept;
  kept.set(task.document);
  // Like the document, the heads of a block of queries are read again for each tile.
  __shared__ volatile int head, kv_head;
  if (task.OWNS_QUERIES && threadIdx.x == 0) head = blockIdx.x, kv_head = blockIdx.x / task.group();
  auto stage = [&](int index) { return shared + (index & 1) * STAGE_ROWS * D; };
  auto fetch_rows = [&](bf16* to, Operands heads, int first) {
    fetch_head<D>(to + SCORES * D, by_rows, task, heads.scores, first);
    if (task.NEEDS_DP) fetch_head<D>(to + DP * D, by_rows, task, heads.dp, first);
  };
  auto fetch_tile = [&](bf16* to, Position at) {
    Operands heads = task.OWNS_QUERIES ? task.key_side(kv_head) : task.streamed(at);
    fetch_rows(to, heads, at.first);
    fetch_head<D>(to + PRODUCT * D, by_columns, task, heads.product, at.first);
  };

  // The block's own rows pass through both stages.
  fetch_rows(stage(0), task.own(), task.first_own());
  fetch_rows(stage(1), task.own(), task.first_own() + TILE_ROWS);
  wait_for_copies();
  int warp = threadIdx.x / 32, row = task.first_own() + warp * 16 + threadIdx.x % 32 / 4;
  uint32_t for_scores[D / 16][4], for_dp[D / 16][4];
#pragma unroll
  for (int d = 0; d < D / 16; d++) {
    load_a<D>(for_scores[d], stage(warp / 4), SCORES + warp % 4 * 16, 16 * d);
    if (task.NEEDS_DP) load_a<D>(for_dp[d], stage(warp / 4), DP + warp % 4 * 16, 16 * d);
  }
  __syncthreads();

  float sums[D / 2] = {};
  Position at = task.begin();
  fetch_tile(stage(task.tiles()), at);
  for (int left = task.tiles(); left > 0; left--) {
    wait_for_copies();
    task.document = kept.get();
    if (left < task.tiles()) at = task.next(at);
    if (task.OWNS_QUERIES) at.head = head;
    if (left > 1) fetch_tile(stage(left - 1), task.next(at));
    if (!task.meets(row & -16, at)) continue;
    float factors[TILE_ROWS / 2];
#pragma unroll
    for (int j = 0; j < TILE_ROWS / 8; j += 2) {
      const float4 lines[2] = {task.load_lines(row, at, j), task.load_lines(row, at, j + 1)};
      float s[2][4] = {}, dp[2][4] = {};
      multiply<D>(s, for_scores, stage(left), SCORES + 8 * j);
      if (task.NEEDS_DP) multiply<D>(dp, for_dp, stage(left), DP + 8 * j);
#pragma unroll
      for (int x = 0; x < 8; x++) {
        factors[4 * j + x] = task.factor(x, flat(s)[x], flat(dp)[x], lines[x / 4]);
      }
    }
    task.document.tokens = kept.tokens;
    task.mask(factors, row, at);
    exact_product<D>(factors, stage(left), PRODUCT, [&](int x, float sum) { sums[x] += sum; });
  }
  task.document = kept.get();
  task.store(sums, row);
}

}  // namespace

#define BACKWARD(NAME, GRADIENT, D)                                                               \
  extern "C" __global__ void __launch_bounds__(THREADS, 1) attention_backward_##NAME##_grid_##D(  \
      const bf16* by_rows, const bf16* by_columns, bf16* dqkv, const float2* lines,               \
      const int4* table, int seq_len, int heads, int kv_heads, int head_dim, int line_len,        \
      float c, float scale) {                                                                     \
    Task<Gradient::GRADIENT> task{                                                                \
        dqkv, lines, find_document(table, seq_len), heads, kv_heads, head_dim, line_len, c,       \
        scale};                                                                                   \
    backward<D>(task, by_rows, by_columns);                                                       \
  }
FOR_EACH_GRADIENT(BACKWARD)
