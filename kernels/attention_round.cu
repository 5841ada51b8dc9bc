// Rounds the inputs of the `grid` profile's attention: docs/reference/arithmetic.md, 21.5.
// Launcher: crates/kernels/src/backend/cuda/attention/grid.rs.
//
// A block has 64 tokens of one head. Rounded heads are padded with zeros to D elements, which
// changes no result, so the other kernels serve every head size up to D.

#include "attention_tc.cuh"
#include "grid_tile.cuh"

using namespace grid;
using attention_tc::padded_line;

namespace {

constexpr int TOKENS = attention_tc::QUERIES;

// This block's part of a tensor whose rows have `stride` elements, and heads `head_dim`.
template <class T>
__device__ __forceinline__ Window<T> window(T* tensor, int stride, int head_dim, int tokens) {
  int first = blockIdx.x * TOKENS;
  int64_t row = (int64_t)blockIdx.z * tokens + first;
  return {tensor + row * stride + blockIdx.y * head_dim, stride, tokens - first, head_dim};
}

// Gives each token's value a step w of its own. With `value_steps`, the tile gets the integers n and
// steps of 1. Without, it gets n * w.
template <int D>
__device__ __forceinline__ void round_values(Tile<TOKENS, D>& tile, float* value_steps) {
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
    float inverse = 1.0f / step, unit = value_steps ? 1.0f : step;
#pragma unroll
    for (int i = 0; i < D; i += PARTIALS) {
      float integer = select(step > 0.0f, nearest(widen(value[i]) * inverse, 1.0f), 0.0f);
      value[i] = to_bf16(integer * unit);
    }
    if (!value_steps || partial != 0) return;
    value_steps[token] = step;
    tile.steps[token] = 1.0f;
  });
  __syncthreads();
}

template <int D>
__device__ __forceinline__ void round_heads(bf16* by_rows, bf16* by_columns, float* value_steps,
                                            Window<const bf16> from, int to_stride, int tokens,
                                            int value_heads) {
  __shared__ Tile<TOKENS, D> tile;
  tile.load(from);
  int value_head = blockIdx.y - (gridDim.y - value_heads);
  bool is_value = value_head >= 0;
  if (is_value) {
    int64_t line = padded_line(blockIdx.z * value_heads + value_head, tokens);
    round_values(tile, value_steps ? value_steps + line + blockIdx.x * TOKENS : nullptr);
  }
  if (!is_value || !value_steps) tile.template find_steps<Lines::Rows>();
  tile.template store<Lines::Rows>(window(by_rows, to_stride, D, tokens));
  if (is_value || !by_columns) return;
  // All threads have read the rows' steps.
  __syncthreads();
  tile.template find_steps<Lines::Columns>();
  tile.template store<Lines::Columns>(window(by_columns, to_stride, D, tokens));
}

template <int D>
__device__ __forceinline__ void delta(float2* lines, const float* lse, Window<const bf16> dout,
                                      Window<const bf16> out, int tokens) {
  __shared__ Tile<TOKENS, D> dout_tile, out_tile;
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
    int token = blockIdx.x * TOKENS + row, head = blockIdx.z * gridDim.y + blockIdx.y;
    if (partial != 0 || token >= tokens) return;
    lines[padded_line(head, tokens) + token] = {lse[(int64_t)head * tokens + token], sum};
  });
}

}  // namespace

// Grids: (tiles of 64 tokens, heads, sequences).
//
// `round_heads` rounds each token of a head as a group into `by_rows`. The last `value_heads` are
// values. The forward pass gives `value_steps`. The backward pass gives `by_columns`, for groups
// along the tokens. The other one is null.
//
// `attention_delta_grid` writes lse and delta of each query. Its `dout` is rounded already.
#define ROUND(D)                                                                                   \
  extern "C" __global__ void __launch_bounds__(TILE_THREADS) round_heads_##D(                      \
      bf16* by_rows, bf16* by_columns, float* value_steps, const bf16* from, int to_stride,        \
      int from_stride, int tokens, int head_dim, int value_heads) {                                \
    round_heads<D>(by_rows, by_columns, value_steps, window(from, from_stride, head_dim, tokens),  \
                   to_stride, tokens, value_heads);                                                \
  }                                                                                                \
  extern "C" __global__ void __launch_bounds__(TILE_THREADS) attention_delta_grid_##D(             \
      float2* lines, const float* lse, const bf16* dout, const bf16* out, int dout_stride,         \
      int tokens, int head_dim) {                                                                  \
    delta<D>(lines, lse, window(dout, dout_stride, D, tokens),                                     \
             window(out, gridDim.y * head_dim, head_dim, tokens), tokens);                         \
  }

ROUND(64)
ROUND(128)
