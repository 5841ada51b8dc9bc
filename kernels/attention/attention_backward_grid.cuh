// What the mma.sync and wgmma kernels of the `grid` profile's attention gradients share:
// docs/internals/arithmetic.md, 21.5.
//
// Each of dq, dk and dv has its own kernel, because a tile's exact sums need registers beside the
// running ones. A block owns 128 rows of one head's gradient, and streams the other side's tiles of
// 64 rows past them. For each tile it computes the scores and (except for dv) dp, rounds p or ds,
// and multiplies that by the tile. These are 8 matmuls of T x T x D, where `bf16` has 7.
//
// The inputs come from attention_round.cu, as two matrices with rows of [q | k | v | dout]: one
// rounded by rows, and one by columns.

#pragma once

#include "attention/attention_tc.cuh"

namespace attention_grid {

using attention_tc::Document;
using attention_tc::find_document;

constexpr int OWN_ROWS = 128, TILE_ROWS = attention_tc::QUERIES;

enum class Gradient { Queries, Keys, Values };

// A streamed tile: its query head, and its first token.
struct Position {
  int head, first;
};

// The heads of the input matrices that are operands of the scores, of dp, and of the last matmul.
struct Operands {
  int scores, dp, product;
};

// The work of a block. Grid: the heads of the gradient, and the tiles of attention_tables.cuh.
template <Gradient G> struct Task {
  static constexpr bool OWNS_QUERIES = G == Gradient::Queries, NEEDS_DP = G != Gradient::Values;

  bf16* dqkv;
  // lse and delta of each query, `line_len` for each head.
  const float2* lines;
  Document document;
  int heads, kv_heads, head_dim, line_len;
  float c, scale;

  __device__ int tokens() const { return document.tokens; }
  __device__ int first_own() const {
    return OWNS_QUERIES ? document.first_query() : document.first_key();
  }
  __device__ int group() const { return heads / kv_heads; }
  __device__ int last_tile() const { return (tokens() - 1) / TILE_ROWS * TILE_ROWS; }

  // The order of the sums: key tiles ascend; or heads ascend, and their query tiles descend.
  __device__ Position begin() const {
    int head = blockIdx.x;
    return OWNS_QUERIES ? Position{head, 0} : Position{head * group(), last_tile()};
  }
  __device__ Position next(Position at) const {
    if (OWNS_QUERIES) return {at.head, at.first + TILE_ROWS};
    if (at.first == first_own()) return {at.head + 1, last_tile()};
    return {at.head, at.first - TILE_ROWS};
  }
  __device__ int tiles() const {
    if (OWNS_QUERIES) return min(first_own() + TILE_ROWS, last_tile()) / TILE_ROWS + 1;
    return group() * ((last_tile() - first_own()) / TILE_ROWS + 1);
  }

  __device__ Operands query_side(int head) const {
    int dout = heads + 2 * kv_heads + head;
    return {head, dout, NEEDS_DP ? head : dout};
  }
  __device__ Operands key_side(int kv_head) const {
    return {heads + kv_head, heads + kv_heads + kv_head, heads + kv_head};
  }
  __device__ Operands own() const {
    return OWNS_QUERIES ? query_side(blockIdx.x) : key_side(blockIdx.x);
  }
  __device__ Operands streamed(Position at) const {
    return OWNS_QUERIES ? key_side(at.head / group()) : query_side(at.head);
  }

  // Whether the tile adds anything to the own tile of 64 rows from `row` on.
  __device__ bool meets(int row, Position at) const {
    return row < tokens() && (OWNS_QUERIES ? at.first <= row : row < at.first + TILE_ROWS);
  }

  // From here on, a thread has own rows `row` and `row + 8`. Element 4 j + 2 r + e of its arrays is
  // in row `row + 8 r` and column 8 j + 2 (lane mod 4) + e.

  // lse and delta of the two queries among elements 4 j to 4 j + 3.
  __device__ __forceinline__ float4 load_lines(int row, Position at, int j) const {
    // No GPU holds 2^31 heads.
    const float2* line = lines + ((unsigned)at.head * line_len + document.line);
    if (OWNS_QUERIES) return {line[row].x, line[row].y, line[row + 8].x, line[row + 8].y};
    return reinterpret_cast<const float4*>(line + at.first)[4 * j + threadIdx.x % 4];
  }

  // p for dv, else ds, of element `x`, before masking.
  __device__ __forceinline__ float factor(int x, float score, float dp, float4 line) const {
    bool is_second = OWNS_QUERIES ? x / 2 % 2 : x % 2;
    float p = exact_exp2(fmaf(score, c, -(is_second ? line.z : line.x)));
    return NEEDS_DP ? p * (dp - (is_second ? line.w : line.y)) : p;
  }

  // Zeroes the factors of keys after their query, and of queries after the last token.
  __device__ __forceinline__ void mask(float (&factors)[TILE_ROWS / 2], int row,
                                       Position at) const {
    bool is_diagonal = (unsigned)(row - at.first) < TILE_ROWS;
    if (!is_diagonal && at.first + TILE_ROWS <= tokens()) return;
    // Relative to the thread's first column, so that all comparisons are with constants.
    int origin = at.first + threadIdx.x % 4 * 2, diagonal = row - origin, end = tokens() - origin;
#pragma unroll
    for (int x = 0; x < TILE_ROWS / 2; x++) {
      int column = x / 4 * 8 + x % 2, offset = column - x / 2 % 2 * 8;
      if (OWNS_QUERIES ? offset > diagonal : offset < diagonal || column >= end) factors[x] = 0.0f;
    }
  }

  template <int N> __device__ __forceinline__ void store(const float (&sums)[N], int row) const {
    int head = NEEDS_DP ? own().scores : own().dp;
    float times = NEEDS_DP ? scale : 1.0f;
#pragma unroll
    for (int r = 0; r < 2; r++) {
      if (row + 8 * r >= tokens()) continue;
      int64_t token = document.first_row + row + 8 * r;
      bf16* to = dqkv + (token * (heads + 2 * kv_heads) + head) * head_dim;
      attention_tc::store_head(to, sums, r, head_dim, [&](float sum) { return sum * times; });
    }
  }
};

}  // namespace attention_grid

// Defines the three kernels for both head sizes.
#define FOR_EACH_GRADIENT(KERNEL) \
  KERNEL(queries, Queries, 64)    \
  KERNEL(keys, Keys, 64)          \
  KERNEL(values, Values, 64)      \
  KERNEL(queries, Queries, 128)   \
  KERNEL(keys, Keys, 128)         \
  KERNEL(values, Values, 128)
