// Causal attention, forward, on Hopper with TMA, warp groups and wgmma: the profiles `bf16` and `grid`
// (docs/internals/arithmetic.md, 16.7 and 21.5; warp specialization: Shah et al. 2024,
// arXiv:2407.08608). Launchers: crates/kernels/src/backend/cuda/attention/.
// attention_forward_tc.cu gives the same bits.
//
// A block owns 128 queries of one head. One warp group loads tiles of 128 keys and values. Two
// others compute, each for 64 queries, with scores and sums in registers. While one of them
// computes probabilities, the tensor cores multiply for the other.

#include "attention/attention_tc.cuh"
#include "common/hopper.cuh"

namespace {

constexpr int THREADS = 3 * 128;
static_assert(blocks::FORWARD_WGMMA.threads == THREADS);

#ifdef HOPPER

using namespace hopper;
using attention_tc::Document;
using attention_tc::KEYS;

constexpr int QUERIES = 128, STAGES = 2;
static_assert(blocks::FORWARD_WGMMA.head_rows == QUERIES + STAGES * 2 * KEYS);
// A box has 64 rows by 64 elements: 8 KiB. A tile of 128 rows has two boxes per 64 elements of a
// head.
constexpr int BOX = 64 * 64;

struct Barriers {
  uint64_t queries, keys_full[STAGES], keys_empty[STAGES], values_full[STAGES],
      values_empty[STAGES];
};

// Loads 128 rows of a head, from `row` of the batch on. The head begins at column `x`. Rows past the
// end of a document are those of the next, and are masked like any later token.
template <int D>
__device__ __forceinline__ void fetch(bf16* to, const TensorMap& map, uint64_t* full, int x,
                                      int row) {
  barrier_expect(full, 128 * D * sizeof(bf16));
#pragma unroll
  for (int part = 0; part < D / 64; part++) {
#pragma unroll
    for (int half = 0; half < 2; half++) {
      fetch_box(to + (2 * part + half) * BOX, map, full, x + 64 * part, row + 64 * half, 0);
    }
  }
}

// sums (64 x D) = start + the probabilities of a tile times its values.
template <int D>
__device__ __forceinline__ void multiply_values(float (&sums)[D / 2],
                                                const uint32_t (&p)[KEYS / 16][4],
                                                const bf16* values, Start start) {
  wgmma_begin();
#pragma unroll
  for (int j = 0; j < KEYS / 16; j++, start = Start::Existing) {
    uint64_t b = operand(values + j * 16 * 64, 2 * BOX * sizeof(bf16));
    if constexpr (D == 128) wgmma_m64n128k16<1>(sums, p[j], b, start);
    else wgmma_m64n64k16<1>(sums, p[j], b, start);
  }
  wgmma_commit();
  wgmma_wait<0>();
}

template <int D, Arithmetic A>
__device__ __forceinline__ void forward(bf16* out, float* lse, const TensorMap& map,
                                        const float* value_steps, Document document, int heads,
                                        int kv_heads, int head_dim, int line_len, float c) {
  if (document.tokens == 0) return;
  bf16* queries = aligned_shared();
  bf16 *keys = queries + QUERIES * D, *values = keys + STAGES * KEYS * D;
  __shared__ Barriers barriers;
  int t0 = document.first_query(), head = blockIdx.x;
  int kv_head = head / (heads / kv_heads), last = t0 / KEYS, warp_group = threadIdx.x / 128;

  if (threadIdx.x == 0) {
    prefetch_map(map);
    barrier_init(&barriers.queries, 1);
    for (int i = 0; i < STAGES; i++) {
      barrier_init(&barriers.keys_full[i], 1);
      barrier_init(&barriers.values_full[i], 1);
      barrier_init(&barriers.keys_empty[i], 2);
      barrier_init(&barriers.values_empty[i], 2);
    }
    barriers_made();
  }
  __syncthreads();

  if (warp_group == 0) {
    give_registers<24>();
    if (threadIdx.x == 0) {
      fetch<D>(queries, map, &barriers.queries, head * D, document.first_row + t0);
      int k_column = (heads + kv_head) * D, v_column = k_column + kv_heads * D;
      for (int tile = 0; tile <= last; tile++) {
        int i = tile % STAGES, turn = tile / STAGES, row = document.first_row + tile * KEYS;
        if (turn > 0) barrier_wait(&barriers.keys_empty[i], (turn - 1) & 1);
        fetch<D>(keys + i * KEYS * D, map, &barriers.keys_full[i], k_column, row);
        if (turn > 0) barrier_wait(&barriers.values_empty[i], (turn - 1) & 1);
        fetch<D>(values + i * KEYS * D, map, &barriers.values_full[i], v_column, row);
      }
    }
    return;
  }

  take_registers<240>();
  int half = warp_group - 1, warp = threadIdx.x / 32 % 4, lane = threadIdx.x % 32;
  int t[2] = {t0 + half * 64 + warp * 16 + lane / 4, t0 + half * 64 + warp * 16 + lane / 4 + 8};
  bool signals = threadIdx.x % 128 == 0;
  float o[D / 2] = {};
  attention_tc::Softmax<A> softmax;
  value_steps += (int64_t)kv_head * line_len + document.line;
  barrier_wait(&barriers.queries, 0);
  for (int tile = 0; tile <= last; tile++) {
    int i = tile % STAGES, turn = tile / STAGES;
    barrier_wait(&barriers.keys_full[i], turn & 1);
    float s[64] = {};
    wgmma_begin();
#pragma unroll
    for (int d = 0; d < D; d += 16) {
      // The boxes with columns 0 to 63 come first, then those with columns 64 to 127.
      const bf16* q = queries + d / 64 * 2 * BOX + half * BOX + d % 64;
      const bf16* k = keys + i * KEYS * D + d / 64 * 2 * BOX + d % 64;
      wgmma_m64n128k16<0, 0>(s, operand(q, 0), operand(k, 0));
    }
    wgmma_commit();
    wgmma_wait<0>();
    if (signals) barrier_arrive(&barriers.keys_empty[i]);

    softmax.tile(s, o, t, tile * KEYS, tile == last, c, value_steps + tile * KEYS);
    uint32_t p[KEYS / 16][4];
    if constexpr (A == Arithmetic::Bf16) {
#pragma unroll
      for (int x = 0; x < KEYS / 4; x++) p[x / 4][x % 4] = pack(s[2 * x], s[2 * x + 1]);
      barrier_wait(&barriers.values_full[i], turn & 1);
      multiply_values<D>(o, p, values + i * KEYS * D, Start::Existing);
    } else {
      grid::round_fragments(p, s);
      barrier_wait(&barriers.values_full[i], turn & 1);
      float exact[D / 2] = {};
      multiply_values<D>(exact, p, values + i * KEYS * D, Start::Zero);
      settle(exact);
#pragma unroll
      for (int x = 0; x < D / 2; x++) softmax.add_exact(o, x, exact[x]);
    }
    if (signals) barrier_arrive(&barriers.values_empty[i]);
  }

#pragma unroll
  for (int r = 0; r < 2; r++) {
    float sum = softmax.sum(r);
    if (t[r] >= document.tokens) continue;
    if (lane % 4 == 0) {
      lse[document.lse_line(heads, head) + t[r]] = fmaf(exact_log(sum), LOG2_E, softmax.mc[r]);
    }
    bf16* to = out + ((int64_t)(document.first_row + t[r]) * heads + head) * head_dim;
    softmax.store(to, o, r, sum, head_dim);
  }
}

#define BODY(D, A, STEPS, HEAD_DIM, LINE_LEN)                                                 \
  forward<D, Arithmetic::A>(out, lse, map, STEPS, attention_tc::find_document(table, seq_len), \
                            heads, kv_heads, HEAD_DIM, LINE_LEN, c);
#else
#define BODY(D, A, STEPS, HEAD_DIM, LINE_LEN)
#endif

}  // namespace

// `map`: the tensor map of qkv. Grid: the query heads, and the tiles of attention_tables.cuh.
// In `grid`, qkv and `value_steps` come from attention_round.cu.
#define FORWARD(D)                                                                                \
  extern "C" __global__ void __launch_bounds__(THREADS, 1) attention_forward_wgmma_##D(           \
      bf16* out, float* lse, const __grid_constant__ TensorMap map, const int4* table,            \
      int seq_len, int heads, int kv_heads, float c) {                                            \
    BODY(D, Bf16, nullptr, D, 0)                                                                  \
  }                                                                                               \
  extern "C" __global__ void __launch_bounds__(THREADS, 1) attention_forward_grid_wgmma_##D(      \
      const __grid_constant__ TensorMap map, bf16* out, float* lse, const float* value_steps,     \
      const int4* table, int seq_len, int heads, int kv_heads, int head_dim, int line_len,        \
      float c) {                                                                                  \
    BODY(D, Grid, value_steps, head_dim, line_len)                                                \
  }
FORWARD(64)
FORWARD(128)
