// Gradients of causal attention with grouped queries, on tensor cores with mma.sync: the `bf16`
// profile (docs/internals/arithmetic.md, 16.7; algorithm 2 of Dao 2023, arXiv:2307.08691, without
// atomics). Launcher: crates/kernels/src/backend/cuda/attention/backward.rs.
//
// There are three kernels. `delta` computes the row sums of dout * out. In `keys`, a block owns 128
// keys of one key/value head and loops over the queries of all heads of its group, so dk and dv
// stay in registers. In `queries`, a block owns 128 queries of one head and loops over the keys. So
// no sum is shared between blocks, but the scores are computed twice.
//
// Shared memory is the bottleneck, so each of the eight warps keeps its own 16 rows of both left
// operands in registers. The rows of the loop pass through two stages of 64: one is loaded while
// the other is used.

#include "attention/attention_tc.cuh"
#include "common/rows.cuh"

using namespace attention_tc;

namespace {

// Four threads per token of a head. Of the 128 partials, thread t has the runs that begin at
// 8 t + 32 j, so only distances 16 and 8 of the butterfly need shuffles.
template <int D>
__device__ __forceinline__ void delta(float* deltas, const bf16* dout, const bf16* out,
                                      Document document) {
  if (document.tokens == 0) return;
  int heads = gridDim.x, head = blockIdx.x, token = document.first_query() + threadIdx.x / 4;
  // Threads beyond the last token still take part in the shuffles.
  int64_t row = document.first_row + min(token, document.tokens - 1);
  int64_t at = (row * heads + head) * D + threadIdx.x % 4 * 8;
  float x[4][8] = {}, y[4][8] = {}, p[8];
#pragma unroll
  for (int j = 0; j < D / 32; j++) {
    load_run<bf16, true>(x[j], dout + at, 32 * j, D);
    load_run<bf16, true>(y[j], out + at, 32 * j, D);
  }
#pragma unroll
  for (int i = 0; i < 8; i++) {
    auto partial = [&](int j) { return fmaf(x[j][i], y[j][i], 0.0f); };
    p[i] = (partial(0) + partial(2)) + (partial(1) + partial(3));
    p[i] += __shfl_xor_sync(0xffffffffu, p[i], 2);
    p[i] += __shfl_xor_sync(0xffffffffu, p[i], 1);
  }
  if (token >= document.tokens || threadIdx.x % 4 != 0) return;
  deltas[document.lse_line(heads, head) + token] =
      ((p[0] + p[4]) + (p[2] + p[6])) + ((p[1] + p[5]) + (p[3] + p[7]));
}

constexpr int THREADS = 256;
static_assert(blocks::BACKWARD_MMA.threads == THREADS);
// Rows in a stage. A block owns twice as many.
constexpr int STAGE_ROWS = QUERIES;

// The rows of a head in one document.
struct HeadRows {
  const bf16* data;
  int64_t stride;
};

// The right operands of the scores and of dp: queries and dout, or keys and values.
template <int D> struct Stage {
  // The operand of dp begins at row STAGE_ROWS. As one tile, both share their address registers.
  bf16 tile[2 * STAGE_ROWS * D];
  // In `keys`, lse and then delta of the queries.
  float lines[2 * STAGE_ROWS];

  __device__ void start_loading(HeadRows scores, HeadRows dp, int first, int tokens) {
    fetch<D, STAGE_ROWS, THREADS>(tile, scores.data, scores.stride, first, tokens);
    fetch<D, STAGE_ROWS, THREADS>(tile + STAGE_ROWS * D, dp.data, dp.stride, first, tokens);
  }
};
static_assert(2 * sizeof(Stage<64>) == blocks::BACKWARD_MMA.head_rows * 64 * sizeof(bf16) +
                                           blocks::BACKWARD_MMA.other_bytes);

// A warp's 16 rows of the left operands: keys and values, or queries and dout.
template <int D> struct OwnRows {
  uint32_t for_scores[D / 16][4], for_dp[D / 16][4];

  // The block's rows, from `first` on, pass through both stages.
  __device__ OwnRows(Stage<D>* stages, HeadRows scores, HeadRows dp, int first, int tokens) {
    stages[0].start_loading(scores, dp, first, tokens);
    stages[1].start_loading(scores, dp, first + STAGE_ROWS, tokens);
    wait_for_copies();
    int row = threadIdx.x / 32 * 16;
    const Stage<D>& stage = stages[row / STAGE_ROWS];
#pragma unroll
    for (int d = 0; d < D / 16; d++) {
      load_a<D>(for_scores[d], stage.tile, row % STAGE_ROWS, 16 * d);
      load_a<D>(for_dp[d], stage.tile, STAGE_ROWS + row % STAGE_ROWS, 16 * d);
    }
    __syncthreads();
  }

  // Adds the products with 16 rows of a stage, from `row` on. Element [j][2 r + e] belongs to own
  // row lane / 4 + 8 r, and to row 8 j + 2 (lane mod 4) + e of those.
  __device__ void multiply(float (&s)[2][4], float (&dp)[2][4], const Stage<D>& stage,
                           int row) const {
#pragma unroll
    for (int d = 0; d < D / 16; d++) {
      uint32_t b[4];
      load_b<D>(b, stage.tile, row, 16 * d);
      mma_m16n8k16(s[0], for_scores[d], b[0], b[1]);
      mma_m16n8k16(s[1], for_scores[d], b[2], b[3]);
      load_b<D>(b, stage.tile, STAGE_ROWS + row, 16 * d);
      mma_m16n8k16(dp[0], for_dp[d], b[0], b[1]);
      mma_m16n8k16(dp[1], for_dp[d], b[2], b[3]);
    }
  }
};

// sums (16 x D) += x (16 x 16) times 16 rows of a tile, from `row` on.
template <int D>
__device__ __forceinline__ void add_rows(float (&sums)[D / 8][4], const float (&x)[2][4],
                                         const bf16* tile, int row) {
  uint32_t a[4], b[4];
  as_left(a, x[0], x[1]);
#pragma unroll
  for (int d = 0; d < D / 16; d++) {
    load_b_across<D>(b, tile, row, 16 * d);
    mma_m16n8k16(sums[2 * d], a, b[0], b[1]);
    mma_m16n8k16(sums[2 * d + 1], a, b[2], b[3]);
  }
}

// Writes this thread's part of the block's rows, which begin at token `first`. `head` counts
// all heads of `dqkv`.
template <int D>
__device__ __forceinline__ void store_gradient(bf16* dqkv, const float (&sums)[D / 8][4],
                                               float scale, Extents e, Document document, int head,
                                               int first) {
  unsigned thread = fresh_thread_index();
  int token = first + thread / 32 * 16 + thread % 32 / 4;
#pragma unroll
  for (int r = 0; r < 2; r++) {
    if (token + 8 * r >= document.tokens) continue;
    bf16* to = dqkv + (document.first_row + token + 8 * r) * e.row<D>() + head * D;
#pragma unroll
    for (int d = 0; d < D / 8; d++) {
      *reinterpret_cast<uint32_t*>(to + 8 * d + thread % 4 * 2) =
          pack(sums[d][2 * r] * scale, sums[d][2 * r + 1] * scale);
    }
  }
}

// The inputs, by head, of this block's document.
template <int D> struct Inputs {
  const bf16 *all_dout, *all_qkv;
  Extents e;
  Document document;

  __device__ HeadRows rows(const bf16* tensor, int64_t stride, int head) const {
    return {tensor + document.first_row * stride + head * D, stride};
  }
  __device__ HeadRows dout(int head) const { return rows(all_dout, e.heads * D, head); }
  __device__ HeadRows q(int head) const { return rows(all_qkv, e.row<D>(), head); }
  __device__ HeadRows k(int kv_head) const { return q(e.heads + kv_head); }
  __device__ HeadRows v(int kv_head) const { return q(e.heads + e.kv_heads + kv_head); }
  // The index of a query in `lse` and `deltas`. No GPU holds 2^32 heads.
  __device__ unsigned line(int head, int token) const {
    return (unsigned)document.lse_line(e.heads, head) + token;
  }
};

template <int D>
__device__ __forceinline__ void keys(bf16* dqkv, const bf16* dout, const float* lse,
                                     const float* deltas, const bf16* qkv, Extents e,
                                     Document document, float c, float scale) {
  DYNAMIC_SHARED(Stage<D>, stages);
  if (document.tokens == 0) return;
  __shared__ SharedDocument kept;
  kept.set(document);
  const Inputs<D> in{dout, qkv, e, document};
  int k0 = document.first_key(), kv_head = blockIdx.x, group = e.heads / e.kv_heads;
  int lane = threadIdx.x % 32, key = k0 + threadIdx.x / 32 * 16 + lane / 4;
  const OwnRows<D> own(stages, in.k(kv_head), in.v(kv_head), k0, document.tokens);
  auto start_loading = [&](Stage<D>& stage, int head, int q0) {
    const Document document = kept.get();
    const Inputs<D> in{dout, qkv, e, document};
    stage.start_loading(in.q(head), in.dout(head), q0, document.tokens);
    if (threadIdx.x >= STAGE_ROWS) return;
    int query = q0 + threadIdx.x;
    unsigned line = in.line(head, query);
    uint32_t to = shared_address(stage.lines + threadIdx.x);
    cp_async_4(to, lse + line, query < document.tokens);
    cp_async_4(to + STAGE_ROWS * sizeof(float), deltas + line, query < document.tokens);
  };

  float dk[D / 8][4] = {}, dv[D / 8][4] = {};
  auto last_q0 = [&] { return (kept.tokens - 1) & -STAGE_ROWS; };
  int end_head = (kv_head + 1) * group;
  // The tile that is being loaded. Heads ascend, and tiles descend.
  int head = kv_head * group, q0 = last_q0();
  start_loading(stages[0], head, q0);
  for (int current = 0; head < end_head; current ^= 1) {
    const Stage<D>& stage = stages[current];
    // This thread's queries are 0, 1, 8, 9, … after `query`. The mask is relative to it.
    int query = q0 + lane % 4 * 2, begin = key - query, end = kept.tokens - query;
    const float* lines = stage.lines + lane % 4 * 2;
    q0 -= STAGE_ROWS;
    if (q0 < k0) head++, q0 = last_q0();
    wait_for_copies();
    if (head < end_head) start_loading(stages[current ^ 1], head, q0);
#pragma unroll 2
    for (int row = 0; row < STAGE_ROWS; row += 16) {
      // Keys by queries, so that the probabilities can be used directly as a left operand.
      float p[2][4] = {}, ds[2][4] = {};
      own.multiply(p, ds, stage, row);
#pragma unroll
      for (int x = 0; x < 8; x++) {
        int at = row + x / 4 * 8 + x % 2;
        bool meets = begin <= at - x / 2 % 2 * 8 && at < end;
        float probability = exact_exp2(fmaf(flat(p)[x], c, -lines[at]));
        flat(p)[x] = select(meets, probability, 0.0f);
        flat(ds)[x] = select(meets, probability * (flat(ds)[x] - lines[STAGE_ROWS + at]), 0.0f);
      }
      add_rows<D>(dv, p, stage.tile, STAGE_ROWS + row);
      add_rows<D>(dk, ds, stage.tile, row);
    }
  }
  store_gradient<D>(dqkv, dk, scale, e, kept.get(), e.heads + kv_head, kept.get().first_key());
  store_gradient<D>(dqkv, dv, 1.0f, e, kept.get(), e.heads + e.kv_heads + kv_head,
                    kept.get().first_key());
}

template <int D>
__device__ __forceinline__ void queries(bf16* dqkv, const bf16* dout, const float* lse,
                                        const float* deltas, const bf16* qkv, Extents e,
                                        Document document, float c, float scale) {
  DYNAMIC_SHARED(Stage<D>, stages);
  if (document.tokens == 0) return;
  __shared__ SharedDocument kept;
  kept.set(document);
  const Inputs<D> in{dout, qkv, e, document};
  int q0 = document.first_query(), head = blockIdx.x;
  // Like the document, this is read again for each stage.
  __shared__ volatile int kept_kv_head;
  int kv_head = head / (e.heads / e.kv_heads);
  if (threadIdx.x == 0) kept_kv_head = kv_head;
  int lane = threadIdx.x % 32, query = q0 + threadIdx.x / 32 * 16 + lane / 4;
  float row_lse[2] = {}, row_delta[2] = {};
#pragma unroll
  for (int r = 0; r < 2; r++) {
    if (query + 8 * r >= document.tokens) continue;
    row_lse[r] = lse[in.line(head, query + 8 * r)];
    row_delta[r] = deltas[in.line(head, query + 8 * r)];
  }
  const OwnRows<D> own(stages, in.q(head), in.dout(head), q0, document.tokens);

  // The last key of the first row, less this thread's offset in each 8 keys.
  int last = query - lane % 4 * 2;
  // A tensor core's sum is never -0, so adding the first one to +0 does not change it.
  float dq[D / 8][4] = {};
  stages[0].start_loading(in.k(kv_head), in.v(kv_head), 0, document.tokens);
  for (int k0 = 0; k0 <= kept.other_tiles * KEYS;) {
    float part[D / 8][4] = {};
#pragma unroll 1
    do {
      int current = k0 / STAGE_ROWS & 1;
      wait_for_copies();
      if (k0 <= kept.other_tiles * KEYS) {
        kv_head = kept_kv_head;
        const Inputs<D> again{dout, qkv, e, kept.get()};
        stages[current ^ 1].start_loading(again.k(kv_head), again.v(kv_head), k0 + STAGE_ROWS,
                                          again.document.tokens);
      }
#pragma unroll 2
      for (int row = 0; row < STAGE_ROWS; row += 16) {
        float s[2][4] = {}, ds[2][4] = {};
        own.multiply(s, ds, stages[current], row);
#pragma unroll
        for (int x = 0; x < 8; x++) {
          int r = x / 2 % 2, key = k0 + row + x / 4 * 8 + x % 2;
          float p = exact_exp2(fmaf(flat(s)[x], c, -row_lse[r]));
          flat(ds)[x] = select(key - 8 * r <= last, p * (flat(ds)[x] - row_delta[r]), 0.0f);
        }
        add_rows<D>(part, ds, stages[current].tile, row);
      }
      k0 += STAGE_ROWS;
    } while (k0 & STAGE_ROWS);
#pragma unroll
    for (int x = 0; x < D / 2; x++) flat(dq)[x] += flat(part)[x];
  }
  store_gradient<D>(dqkv, dq, scale, e, kept.get(), head, kept.get().first_query());
}

}  // namespace

// Grids: the query heads (in `keys`, the key/value heads), and the tiles of attention_tables.cuh.
// `delta` has 512 threads. Shared memory of the others: two of `Stage`.
#define BACKWARD(D)                                                                               \
  extern "C" __global__ void attention_delta_tc_##D(float* deltas, const bf16* dout,              \
                                                    const bf16* out, const int4* table,           \
                                                    int seq_len) {                                \
    delta<D>(deltas, dout, out, find_document(table, seq_len));                                   \
  }                                                                                               \
  extern "C" __global__ void __launch_bounds__(THREADS, 1) attention_backward_keys_tc_##D(        \
      bf16* dqkv, const bf16* dout, const float* lse, const float* deltas, const bf16* qkv,       \
      const int4* table, int seq_len, int heads, int kv_heads, float c, float scale) {            \
    keys<D>(dqkv, dout, lse, deltas, qkv, Extents{heads, kv_heads},                               \
            find_document(table, seq_len), c, scale);                                             \
  }                                                                                               \
  extern "C" __global__ void __launch_bounds__(THREADS, 1) attention_backward_queries_tc_##D(     \
      bf16* dqkv, const bf16* dout, const float* lse, const float* deltas, const bf16* qkv,       \
      const int4* table, int seq_len, int heads, int kv_heads, float c, float scale) {            \
    queries<D>(dqkv, dout, lse, deltas, qkv, Extents{heads, kv_heads},                            \
               find_document(table, seq_len), c, scale);                                          \
  }

BACKWARD(32)
BACKWARD(64)
BACKWARD(128)
