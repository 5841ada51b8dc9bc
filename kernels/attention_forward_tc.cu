// Causal attention with grouped queries, forward, on tensor cores with mma.sync: the profiles `bf16`
// and `grid` (docs/reference/arithmetic.md, 16.7 and 21.5; online softmax: Dao 2023,
// arXiv:2307.08691, algorithm 1). Launchers: crates/kernels/src/backend/cuda/attention/.
//
// A thread block of four warps owns 64 queries of one head. Each warp has 16 of them, with all sums
// in registers. The block loops over tiles of 128 keys and values. It loads the values of a tile
// while it computes the scores, and the next keys while it sums the values.

#include "attention_tc.cuh"

using namespace attention_tc;

namespace {

constexpr int THREADS = 128;

// Queries, keys and values of one head; each pointer is at element 0 of row 0. The queries have the
// positions `first` and up. There is a key for every position below `first + tokens`.
struct Head {
  const bf16 *q, *k, *v;
  int64_t q_row, kv_row;
  int first, tokens;
  // The size of an output head. In `grid`, the inputs are padded from it to D.
  int head_dim;
  // Only in `grid`.
  const float* value_steps;
};

// o (16 x D) += the probabilities of a tile times its values.
template <int D>
__device__ __forceinline__ void add_values(float (&o)[D / 8][4], const float (&s)[KEYS / 8][4],
                                           const bf16* values) {
#pragma unroll
  for (int j = 0; j < KEYS / 16; j++) {
    uint32_t a[4], b[4];
    as_left(a, s[2 * j], s[2 * j + 1]);
#pragma unroll
    for (int d = 0; d < D / 16; d++) {
      load_b_across<D>(b, values, 16 * j, 16 * d);
      mma_m16n8k16(o[2 * d], a, b[0], b[1]);
      mma_m16n8k16(o[2 * d + 1], a, b[2], b[3]);
    }
  }
}

// `out` and `lse` (may be null) point to the head's first query. Rows of `out` are `out_row`
// elements apart.
template <int D, Arithmetic A = Arithmetic::Bf16>
__device__ __forceinline__ void forward(bf16* out, int64_t out_row, float* lse, const Head& head,
                                        float c) {
  DYNAMIC_SHARED(bf16, shared);
  bf16 *queries = shared, *keys = queries + 64 * D, *values = keys + KEYS * D;
  // Blocks begin at multiples of 64 positions, so all queries of a block end in the same tile of
  // keys. The longest rows start first, so that the last blocks are short.
  int t0 = (head.first / 64 + gridDim.x - 1 - blockIdx.x) * 64, positions = head.first + head.tokens;
  int warp = threadIdx.x / 32, lane = threadIdx.x % 32;
  // This thread has two queries: g and g + 8 of its warp's 16.
  int t[2] = {t0 + warp * 16 + lane / 4, t0 + warp * 16 + lane / 4 + 8};

  fetch<D, 64, THREADS>(queries, head.q, head.q_row, t0 - head.first, head.tokens);
  fetch<D, KEYS, THREADS>(keys, head.k, head.kv_row, 0, positions);
  cp_async_commit();

  float o[D / 8][4] = {};
  Softmax<A> softmax;
  int last = t0 / KEYS;
  for (int tile = 0; tile <= last; tile++) {
    cp_async_wait<0>();
    // The keys are loaded, and all threads have finished reading the previous values.
    __syncthreads();
    fetch<D, KEYS, THREADS>(values, head.v, head.kv_row, tile * KEYS, positions);
    cp_async_commit();

    float s[KEYS / 8][4] = {};
#pragma unroll
    for (int d = 0; d < D; d += 16) {
      uint32_t a[4], b[4];
      load_a<D>(a, queries, warp * 16, d);
#pragma unroll
      for (int j = 0; j < KEYS / 16; j++) {
        load_b<D>(b, keys, 16 * j, d);
        mma_m16n8k16(s[2 * j], a, b[0], b[1]);
        mma_m16n8k16(s[2 * j + 1], a, b[2], b[3]);
      }
    }

    softmax.tile(flat(s), flat(o), t, tile * KEYS, tile == last, c, head.value_steps);

    cp_async_wait<0>();
    // The values are loaded, and all threads have finished reading the keys.
    __syncthreads();
    if (tile < last) {
      fetch<D, KEYS, THREADS>(keys, head.k, head.kv_row, (tile + 1) * KEYS, positions);
    }
    cp_async_commit();
    if constexpr (A == Arithmetic::Bf16) {
      add_values<D>(o, s, values);
    } else {
      auto add = [&](int x, float sum) { softmax.add_exact(flat(o), x, sum); };
      exact_product<D>(flat(s), values, 0, add);
    }
  }

#pragma unroll
  for (int r = 0; r < 2; r++) {
    float sum = softmax.sum(r);
    if (t[r] < head.first || t[r] >= positions) continue;
    int64_t query = t[r] - head.first;
    if (lse && lane % 4 == 0) lse[query] = fmaf(exact_log(sum), LOG2_E, softmax.mc[r]);
    softmax.store(out + query * out_row, flat(o), r, sum, head.head_dim);
  }
}

template <int D>
__device__ __forceinline__ void forward_rows(bf16* out, float* lse, const bf16* qkv, Extents e,
                                             float c) {
  int head = blockIdx.y, kv_head = head / (e.heads / e.kv_heads);
  int64_t row = e.row<D>(), first = (int64_t)blockIdx.z * e.tokens, out_row = (int64_t)e.heads * D;
  const bf16* q = qkv + first * row + (int64_t)head * D;
  const bf16* k = q + (int64_t)(e.heads + kv_head - head) * D;
  Head h = {q, k, k + (int64_t)e.kv_heads * D, row, row, 0, e.tokens, D};
  forward<D>(out + first * out_row + (int64_t)head * D, out_row,
             lse + ((int64_t)blockIdx.z * e.heads + head) * e.tokens, h, c);
}

// New tokens of one sequence, with a cache of rows [K keys | K values].
template <int D>
__device__ __forceinline__ void decode_rows(bf16* out, const bf16* qkv, const bf16* cache,
                                            Extents e, int first, float c) {
  int head = blockIdx.y, kv_head = head / (e.heads / e.kv_heads);
  const bf16* k = cache + (int64_t)kv_head * D;
  Head h = {qkv + (int64_t)head * D, k, k + (int64_t)e.kv_heads * D, e.row<D>(),
            (int64_t)2 * e.kv_heads * D, first, e.tokens, D};
  forward<D>(out + (int64_t)head * D, (int64_t)e.heads * D, nullptr, h, c);
}

// Training and decoding in `grid`, from the output of attention_round.cu. `q` and `kv` point to the
// first query head and the first key head, in rows of `q_row` and `kv_row` elements.
template <int D>
__device__ __forceinline__ void forward_rounded(bf16* out, float* lse, const float* value_steps,
                                                const bf16* q, const bf16* kv, int q_row,
                                                int kv_row, int first, Extents e, int head_dim,
                                                float c) {
  int head = blockIdx.y, kv_head = head / (e.heads / e.kv_heads), positions = first + e.tokens;
  int64_t sequence = blockIdx.z, out_row = e.heads * head_dim;
  q += sequence * e.tokens * q_row + head * D;
  kv += sequence * positions * kv_row + kv_head * D;
  value_steps += padded_line(sequence * e.kv_heads + kv_head, positions);
  out += sequence * e.tokens * out_row + head * head_dim;
  if (lse) lse += (sequence * e.heads + head) * e.tokens;
  Head h = {q, kv, kv + e.kv_heads * D, q_row, kv_row, first, e.tokens, head_dim, value_steps};
  forward<D, Arithmetic::Grid>(out, out_row, lse, h, c);
}

}  // namespace

// Grid: (tiles of 64 positions, query heads, sequences). Shared memory: 64 + 2·128 rows of D.
// Without the bound of two blocks, the compiler spills registers to fit a third.
#define FORWARD(D)                                                                             \
  extern "C" __global__ void __launch_bounds__(THREADS, 2) attention_forward_tc_##D(           \
      bf16* out, float* lse, const bf16* qkv, int tokens, int heads, int kv_heads, float c) {  \
    forward_rows<D>(out, lse, qkv, Extents{tokens, heads, kv_heads}, c);                       \
  }                                                                                            \
  extern "C" __global__ void __launch_bounds__(THREADS, 2) attention_decode_tc_##D(            \
      bf16* out, const bf16* qkv, const bf16* cache, int tokens, int heads, int kv_heads,      \
      int first, float c) {                                                                    \
    decode_rows<D>(out, qkv, cache, Extents{tokens, heads, kv_heads}, first, c);               \
  }

FORWARD(32)
FORWARD(64)
FORWARD(128)

#define FORWARD_GRID(D)                                                                          \
  extern "C" __global__ void __launch_bounds__(THREADS, 2) attention_forward_grid_##D(           \
      const bf16* q, const bf16* kv, int q_row, int kv_row, int first, bf16* out, float* lse,    \
      const float* value_steps, int tokens, int heads, int kv_heads, int head_dim, float c) {    \
    Extents e{tokens, heads, kv_heads};                                                          \
    forward_rounded<D>(out, lse, value_steps, q, kv, q_row, kv_row, first, e, head_dim, c);      \
  }

FORWARD_GRID(64)
FORWARD_GRID(128)
