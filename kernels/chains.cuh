// Chains of products of the profiles `f32` and `bf16` with plain FMAs:
// docs/reference/arithmetic.md, section 4.

#pragma once

#include "exact.cuh"

enum class Profile { F32, Bf16 };

__device__ __forceinline__ float zero_if_subnormal(float x) {
  return fabsf(x) < 1.17549435e-38f ? copysignf(0.0f, x) : x;
}

// `x` as a factor of a product.
template <Profile P> __device__ __forceinline__ float enter(float x) {
  return P == Profile::F32 ? x : zero_if_subnormal(widen(to_bf16(x)));
}

// fma° of section 4. It decides about flushing after rounding to 24 bits without a limit for the
// exponent. The same sum, scaled by 2^64, gives this result.
__device__ __forceinline__ float flushed_fma(float x, float a, float acc) {
  const float smallest = 1.17549435e-38f, larger_by = 18446744073709551616.0f;
  acc = zero_if_subnormal(acc);
  float sum = fmaf(x, a, acc);
  if (!(fabsf(sum) <= smallest)) return sum;
  // If the sum is this small, one of the factors is below 1. Scale that one.
  bool small = fabsf(x) < 1.0f;
  float scaled = fmaf(small ? x * larger_by : x, small ? a : a * larger_by, acc * larger_by);
  return fabsf(scaled) < smallest * larger_by ? copysignf(0.0f, sum) : sum;
}

template <Profile P> __device__ __forceinline__ float step(float x, float a, float acc) {
  return P == Profile::F32 ? fmaf(x, a, acc) : flushed_fma(x, a, acc);
}

// The position of element k in its chain. In bf16 the odd element of each pair comes first.
template <Profile P> __device__ __forceinline__ int in_turn(int k) {
  return P == Profile::F32 ? k : k ^ 1;
}

// Length of a chain of `count` elements. In bf16 an odd last element gets a zero as its partner.
template <Profile P> __device__ __forceinline__ int chain_length(int count) {
  return P == Profile::F32 ? count : count + (count & 1);
}
