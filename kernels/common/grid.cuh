// The rounding of the `grid` profile: docs/internals/arithmetic.md, 21.1. Rounded values keep their
// scale, so tensor cores multiply them as ordinary bf16 numbers.

#pragma once

#include "common/exact.cuh"

namespace grid {

// The most elements that share a step. Results depend on it.
constexpr int GROUP = 256;
// Adding and subtracting this many steps rounds to a multiple of the step.
constexpr float SHIFT = 12582912.0f;  // 1.5 * 2^23

// floor(log2(x)) of a positive normal number, and -127 of a smaller one.
__device__ __forceinline__ int exponent_of(float x) { return (__float_as_int(x) >> 23) - 127; }

// 2^exponent, but at least 2^-60. NaN if `size`, from which the exponent came, is not finite.
__device__ __forceinline__ float step_from(int exponent, float size) {
  float step = __int_as_float((max(exponent, -60) + 127) << 23);
  return size < __int_as_float(0x7f800000) ? step : __int_as_float(0x7fffffff);
}

// The step of a group with this sum of squares.
__device__ __forceinline__ float step_of(float squares) {
  float bound = squares * (65.0f / 64.0f);
  return step_from((exponent_of(bound) >> 1) - 11, bound);
}

// The nearest multiple of `step`, ties to even.
__device__ __forceinline__ float nearest(float x, float step) {
  float shift = step * SHIFT;
  return (x + shift) - shift;
}

// Rounds each of a warp's 16 rows of 2 N values as one group, to the left operands of N / 8
// matmuls. Element 4 j + 2 r + e of `x` is in row lane / 4 + 8 r and column 8 j + 2 (lane mod 4) + e,
// so a thread has two whole partial sums of each of its rows.
template <int N>
__device__ __forceinline__ void round_fragments(uint32_t (&a)[N / 8][4], const float (&x)[N]) {
  float partials[4] = {};
#pragma unroll
  for (int i = 0; i < N; i++) partials[i % 4] = fmaf(x[i], x[i], partials[i % 4]);
#pragma unroll
  for (int i = 0; i < 4; i++) {
    partials[i] += __shfl_xor_sync(0xffffffffu, partials[i], 2);
    partials[i] += __shfl_xor_sync(0xffffffffu, partials[i], 1);
  }
  const float steps[2] = {step_of(partials[0] + partials[1]), step_of(partials[2] + partials[3])};
#pragma unroll
  for (int i = 0; i < N; i += 2) {
    float step = steps[i / 2 % 2];
    a[i / 8][i / 2 % 4] = pack(nearest(x[i], step), nearest(x[i + 1], step));
  }
}

}  // namespace grid
