// Rounds the inputs of the `grid` profile's attention: docs/internals/arithmetic.md, 21.5.
// Launchers: grid.rs and decode.rs in crates/kernels/src/backend/cuda/attention/.
//
// A block has 64 tokens of one head. Rounded heads are padded with zeros to D elements, which
// changes no result, so the other kernels serve every head size up to D.

#include "attention/attention_tc.cuh"
#include "common/grid_tile.cuh"

using namespace grid;
using attention_tc::CacheRow;
using attention_tc::Chunk;
using attention_tc::Document;

namespace {

constexpr int TOKENS = attention_tc::QUERIES;

// The tokens and the head of a block of training. A head has two blocks for each tile of 128 tokens.
struct Part {
  Document document;
  int head, heads, first;

  __device__ Part(const int4* table, int seq_len)
      : document(attention_tc::find_document(table, seq_len)), head(blockIdx.x / 2),
        heads(gridDim.x / 2), first(document.first_query() + blockIdx.x % 2 * TOKENS) {}

  // The tokens from the block's first to the end of the document.
  __device__ int tokens() const { return document.tokens - first; }

  // The part of a tensor whose rows have `stride` elements, and heads `head_dim`.
  template <class T> __device__ Window<T> window(T* tensor, int stride, int head_dim) const {
    int64_t row = document.first_row + first;
    return {tensor + row * stride + head * head_dim, stride, tokens(), head_dim};
  }
};

// Gives each token's value a step w of its own. If `steps` has a corner, w goes to its first column,
// and the tile gets the integers n and steps of 1. Otherwise it gets n * w.
template <int D>
__device__ __forceinline__ void round_values(Tile<TOKENS, D>& tile, Window<float> steps) {
  for_each_line<TOKENS>([&](int token, int partial) {
    bf16* value = tile.x[token] + partial;
    // As integers, so that a NaN is the largest.
    int bits = 0;
#pragma unroll
    for (int i = 0; i < D; i += PARTIALS) bits = max(bits, __bfloat16_as_ushort(value[i]) & 0x7fff);
#pragma unroll
    for (int distance = PARTIALS / 2; distance > 0; distance /= 2) {
      bits = max(bits, __shfl_xor_sync(0xffffffffu, bits, distance));
    }
    float largest = __int_as_float(bits << 16);
    float step = step_from(exponent_of(largest * (23.0f / 32.0f)) - 7, largest);
    float inverse = 1.0f / step, unit = steps.corner ? 1.0f : step;
#pragma unroll
    for (int i = 0; i < D; i += PARTIALS) {
      float integer = select(step > 0.0f, nearest(widen(value[i]) * inverse, 1.0f), 0.0f);
      value[i] = to_bf16(integer * unit);
    }
    if (!steps.corner || partial != 0) return;
    if (token < steps.rows) *steps.at(token, 0) = step;
    tile.steps[token] = 1.0f;
  });
  __syncthreads();
}

template <int D>
__device__ __forceinline__ void round_heads(bf16* by_rows, bf16* by_columns, float* value_steps,
                                            Window<const bf16> from, const Part& part,
                                            int to_stride, int value_heads, int line_len) {
  __shared__ Tile<TOKENS, D> tile;
  if (part.tokens() <= 0) return;
  tile.load(from);
  int value_head = part.head - (part.heads - value_heads);
  bool is_value = value_head >= 0;
  if (is_value) {
    int64_t line = (int64_t)value_head * line_len + part.document.line + part.first;
    round_values(tile, {value_steps ? value_steps + line : nullptr, 1, part.tokens(), 1});
  }
  if (!is_value || !value_steps) tile.template find_steps<Lines::Rows>();
  tile.template store<Lines::Rows>(part.window(by_rows, to_stride, D));
  if (is_value || !by_columns) return;
  // All threads have read the rows' steps.
  __syncthreads();
  tile.template find_steps<Lines::Columns>();
  tile.template store<Lines::Columns>(part.window(by_columns, to_stride, D));
}

template <int D>
__device__ __forceinline__ void append(bf16* queries, const bf16* qkv, Chunk chunk, CacheRow row,
                                       int head_dim) {
  __shared__ Tile<TOKENS, D> tile;
  int head = blockIdx.y, heads = gridDim.y - 2 * row.kv_heads, qkv_row = gridDim.y * head_dim;
  tile.load({qkv + (int64_t)chunk.first_row * qkv_row + head * head_dim, qkv_row, chunk.tokens,
             head_dim});
  bf16* cache = chunk.cache + (int64_t)chunk.first_position * row.stride;
  int value_head = head - heads - row.kv_heads;
  if (value_head >= 0) {
    float* steps = reinterpret_cast<float*>(cache + row.step(value_head));
    round_values(tile, {steps, row.stride / 2, chunk.tokens, 1});
  } else {
    tile.template find_steps<Lines::Rows>();
  }
  // The values follow the keys, so `key` also finds them.
  Window<bf16> to = {cache + row.key(head - heads), row.stride, chunk.tokens, row.head_stride};
  if (head < heads) {
    to = {queries + ((int64_t)chunk.first_row * heads + head) * D, heads * D, chunk.tokens, D};
  }
  tile.template store<Lines::Rows>(to);
}

template <int D>
__device__ __forceinline__ void delta(float2* lines, const float* lse, Window<const bf16> dout,
                                      Window<const bf16> out, const Part& part, int line_len) {
  __shared__ Tile<TOKENS, D> dout_tile, out_tile;
  if (part.tokens() <= 0) return;
  lines += (int64_t)part.head * line_len + part.document.line + part.first;
  lse += part.document.lse_line(part.heads, part.head) + part.first;
  dout_tile.load(dout);
  out_tile.load(out);
  out_tile.template find_steps<Lines::Rows>();
  for_each_line<TOKENS>([&](int row, int partial) {
    float sum = 0.0f;
#pragma unroll
    for (int i = 0; i < D; i += PARTIALS) {
      float rounded = nearest(widen(out_tile.x[row][i + partial]), out_tile.steps[row]);
      sum = fmaf(widen(dout_tile.x[row][i + partial]), rounded, sum);
    }
    sum = add_partials(sum);
    if (partial == 0 && row < part.tokens()) lines[row] = {lse[row], sum};
  });
}

static_assert(blocks::ROUND_HEADS.threads == TILE_THREADS);

}  // namespace

// Grids: see attention_tables.cuh. Each head has `line_len` entries in `value_steps` and `lines`.
//
// `round_heads` rounds each token of a head as a group into `by_rows`. The last `value_heads` are
// values. The forward pass gives `value_steps`. The backward pass gives `by_columns`, for groups
// along the tokens. The other one is null.
//
// `attention_delta_grid` writes lse and delta of each query. Its `dout` is rounded already.
//
// `attention_append_grid` rounds all heads of new tokens: the keys and values into their cache, and
// the queries into `queries`.
#define ROUND(D)                                                                                   \
  extern "C" __global__ void __launch_bounds__(TILE_THREADS) round_heads_##D(                      \
      bf16* by_rows, bf16* by_columns, float* value_steps, const bf16* from, const int4* table,    \
      int to_stride, int from_stride, int seq_len, int head_dim, int value_heads, int line_len) {  \
    Part part(table, seq_len);                                                                     \
    round_heads<D>(by_rows, by_columns, value_steps, part.window(from, from_stride, head_dim),     \
                   part, to_stride, value_heads, line_len);                                        \
  }                                                                                                \
  extern "C" __global__ void __launch_bounds__(TILE_THREADS) attention_delta_grid_##D(             \
      float2* lines, const float* lse, const bf16* dout, const bf16* out, const int4* table,       \
      int dout_stride, int seq_len, int head_dim, int line_len) {                                  \
    Part part(table, seq_len);                                                                     \
    delta<D>(lines, lse, part.window(dout, dout_stride, D),                                        \
             part.window(out, part.heads * head_dim, head_dim), part, line_len);                   \
  }                                                                                                \
  extern "C" __global__ void __launch_bounds__(TILE_THREADS) attention_append_grid_##D(            \
      const int4* chunks, bf16* const* caches, bf16* queries, const bf16* qkv, int cache_stride,   \
      int head_stride, int kv_heads, int head_dim) {                                               \
    append<D>(queries, qkv, attention_tc::find_chunk(chunks, caches),                              \
              {cache_stride, head_stride, kv_heads}, head_dim);                                    \
  }

ROUND(64)
ROUND(128)
