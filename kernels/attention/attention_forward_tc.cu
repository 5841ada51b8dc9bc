// Causal attention with grouped queries, forward, on tensor cores with mma.sync: the profiles `bf16`
// and `grid` (docs/internals/arithmetic.md, 16.7 and 21.5; online softmax: Dao 2023,
// arXiv:2307.08691, algorithm 1). Launchers: crates/kernels/src/backend/cuda/attention/.
//
// A thread block of four warps owns 64 queries of one head. Each warp has 16 of them, with all sums
// in registers. The block loops over tiles of 128 keys and values. It loads the values of a tile
// while it computes the scores, and the next keys while it sums the values.

#include "attention/attention_tc.cuh"

using namespace attention_tc;

namespace {

constexpr int THREADS = 128;
static_assert(blocks::FORWARD_MMA.threads == THREADS);

// Queries, keys and values of one head; each pointer is at element 0 of row 0. The queries have the
// positions `first` and up. There is a key for every position below `first + tokens`.
struct Head {
  const bf16 *q, *k, *v;
  int64_t q_row, kv_row;
  int first, tokens;
  // The size of an output head. In `grid`, the inputs are padded from it to D.
  int head_dim;
  // Only in `grid`. In a cache, they are as far apart as the rows.
  const float* value_steps;
  // The elements of a key or value that are in memory. The others are zeros.
  int kv_width;
};

// Where the keys and values are.
enum class Source { Batch, Cache };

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

// Computes the queries among the 64 positions from `t0` on. That is a multiple of 64, so they all end
// in the same tile of keys. `out` and `lse` (unused with a cache) point to the head's first query.
// Rows of `out` are `out_row` elements apart.
template <int D, Arithmetic A, Source S>
__device__ __forceinline__ void forward(bf16* out, int64_t out_row, float* lse, const Head& head,
                                        int t0, float c) {
  DYNAMIC_SHARED(bf16, shared);
  bf16 *queries = shared, *keys = queries + 64 * D, *values = keys + KEYS * D;
  static_assert(blocks::FORWARD_MMA.head_rows == 64 + 2 * KEYS);
  static_assert(blocks::DECODE_GRID.head_rows == 64 + 2 * KEYS);
  static_assert(blocks::DECODE_GRID.other_bytes == KEYS * sizeof(float));
  // The steps of a cache are gathered here along with the keys, one by each thread.
  constexpr bool GATHERS_STEPS = A == Arithmetic::Grid && S == Source::Cache;
  float* steps = reinterpret_cast<float*>(values + KEYS * D);
  int positions = head.first + head.tokens;
  auto fetch_keys = [&](int first) {
    fetch<D, KEYS, THREADS>(keys, head.k, head.kv_row, first, positions, head.kv_width);
    if constexpr (GATHERS_STEPS) {
      int key = first + threadIdx.x;
      const float* step = head.value_steps + key * (head.kv_row / 2);
      cp_async_4(shared_address(steps + threadIdx.x), step, key < positions);
    }
  };
  int warp = threadIdx.x / 32, lane = threadIdx.x % 32;
  // This thread has two queries: g and g + 8 of its warp's 16.
  int t[2] = {t0 + warp * 16 + lane / 4, t0 + warp * 16 + lane / 4 + 8};

  fetch<D, 64, THREADS>(queries, head.q, head.q_row, t0 - head.first, head.tokens);
  fetch_keys(0);
  cp_async_commit();

  float o[D / 8][4] = {};
  Softmax<A> softmax;
  int last = t0 / KEYS;
  for (int tile = 0; tile <= last; tile++) {
    cp_async_wait<0>();
    // The keys are loaded, and all threads have finished reading the previous values.
    __syncthreads();
    fetch<D, KEYS, THREADS>(values, head.v, head.kv_row, tile * KEYS, positions, head.kv_width);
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

    const float* tile_steps = GATHERS_STEPS ? steps : head.value_steps + tile * KEYS;
    softmax.tile(flat(s), flat(o), t, tile * KEYS, tile == last, c, tile_steps);

    cp_async_wait<0>();
    // The values are loaded, and all threads have finished reading the keys.
    __syncthreads();
    if (tile < last) fetch_keys((tile + 1) * KEYS);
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
    if (S == Source::Batch && lane % 4 == 0) {
      lse[query] = fmaf(exact_log(sum), LOG2_E, softmax.mc[r]);
    }
    softmax.store(out + query * out_row, flat(o), r, sum, head.head_dim);
  }
}

// Training. In `grid`, `qkv` and `value_steps` come from attention_round.cu.
template <int D, Arithmetic A>
__device__ __forceinline__ void forward_document(bf16* out, float* lse, const bf16* qkv,
                                                 const float* value_steps, Document document,
                                                 Extents e, int head_dim, int line_len, float c) {
  int head = blockIdx.x / 2, kv_head = head / (e.heads / e.kv_heads);
  int t0 = document.first_query() + blockIdx.x % 2 * 64;
  if (t0 >= document.tokens) return;
  int64_t row = e.row<D>(), out_row = e.heads * head_dim;
  qkv += document.first_row * row;
  const bf16 *k = qkv + (e.heads + kv_head) * D, *v = k + e.kv_heads * D;
  value_steps += (int64_t)kv_head * line_len + document.line;
  Head h = {qkv + head * D, k, v, row, row, 0, document.tokens, head_dim, value_steps, D};
  out += document.first_row * out_row + head * head_dim;
  forward<D, A, Source::Batch>(out, out_row, lse + document.lse_line(e.heads, head), h, t0, c);
}

// Decoding, after the new tokens have been appended. Rows of `q` have `q_row` elements.
template <int D, Arithmetic A>
__device__ __forceinline__ void decode(bf16* out, const bf16* q, int64_t q_row, Chunk chunk,
                                       CacheRow row, int head_dim, float c) {
  int heads = gridDim.y, head = blockIdx.y, kv_head = head / (heads / row.kv_heads);
  int64_t out_row = heads * head_dim;
  const bf16 *k = chunk.cache + row.key(kv_head), *v = chunk.cache + row.value(kv_head);
  const float* steps = reinterpret_cast<const float*>(chunk.cache + row.step(kv_head));
  q += chunk.first_row * q_row + head * D;
  int first = chunk.first_position;
  Head h = {q, k, v, q_row, row.stride, first, chunk.tokens, head_dim, steps, row.head_stride};
  out += chunk.first_row * out_row + head * head_dim;
  forward<D, A, Source::Cache>(out, out_row, nullptr, h, first & -64, c);
}

}  // namespace

// Grids: see attention_tables.cuh. In training, each query head has two blocks along x, for the
// halves of a tile.
// Without the bound of two blocks, the compiler spills registers to fit a third.
#define FORWARD(D)                                                                                \
  extern "C" __global__ void __launch_bounds__(THREADS, 2) attention_forward_tc_##D(              \
      bf16* out, float* lse, const bf16* qkv, const int4* table, int seq_len, int heads,          \
      int kv_heads, float c) {                                                                    \
    forward_document<D, Arithmetic::Bf16>(out, lse, qkv, nullptr, find_document(table, seq_len),  \
                                          Extents{heads, kv_heads}, D, 0, c);                     \
  }                                                                                               \
  extern "C" __global__ void __launch_bounds__(THREADS, 2) attention_decode_tc_##D(               \
      const int4* chunks, bf16* const* caches, bf16* out, const bf16* qkv, int kv_heads,          \
      float c) {                                                                                  \
    decode<D, Arithmetic::Bf16>(out, qkv, (gridDim.y + 2 * kv_heads) * D,                         \
                                find_chunk(chunks, caches), {2 * kv_heads * D, D, kv_heads}, D,   \
                                c);                                                               \
  }

FORWARD(32)
FORWARD(64)
FORWARD(128)

#define FORWARD_GRID(D)                                                                           \
  extern "C" __global__ void __launch_bounds__(THREADS, 2) attention_forward_grid_##D(            \
      const bf16* qkv, bf16* out, float* lse, const float* value_steps, const int4* table,        \
      int seq_len, int heads, int kv_heads, int head_dim, int line_len, float c) {                \
    forward_document<D, Arithmetic::Grid>(out, lse, qkv, value_steps,                             \
                                          find_document(table, seq_len),                          \
                                          Extents{heads, kv_heads}, head_dim, line_len, c);       \
  }                                                                                               \
  extern "C" __global__ void __launch_bounds__(THREADS, 2) attention_decode_grid_##D(             \
      const int4* chunks, bf16* const* caches, bf16* out, const bf16* q, int cache_stride,        \
      int head_stride, int kv_heads, int head_dim, float c) {                                     \
    decode<D, Arithmetic::Grid>(out, q, gridDim.y * D, find_chunk(chunks, caches),                \
                                {cache_stride, head_stride, kv_heads}, head_dim, c);              \
  }

FORWARD_GRID(64)
FORWARD_GRID(128)
