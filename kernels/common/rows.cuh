// Loads rows of a tensor into the lanes of a warp, and sums them in the defined order.
//
// A lane holds runs of RUN<T> consecutive elements (16 bytes). Run i of lane l begins at element
// (32 i + l) * RUN. So partial p of a row sum is element p % RUN of lane p / RUN: 128 partials for
// f32, 256 for bf16 (docs/internals/arithmetic.md, sections 2 and 16.3).

#pragma once

#include "common/exact.cuh"

template <class T> constexpr int RUN = 16 / sizeof(T);

// A run as f32, and back. In bf16 they take one instruction per element, and one per pair.
template <int N> __device__ __forceinline__ void unpack_run(float (&x)[N], uint4 bytes) {
  const uint32_t words[4] = {bytes.x, bytes.y, bytes.z, bytes.w};
#pragma unroll
  for (int i = 0; i < N; i++) {
    if constexpr (N == RUN<float>) x[i] = __uint_as_float(words[i]);
    else x[i] = __uint_as_float(i % 2 == 0 ? words[i / 2] << 16 : words[i / 2] & 0xffff0000u);
  }
}
template <int N> __device__ __forceinline__ uint4 pack_run(const float (&x)[N]) {
  uint32_t words[4];
#pragma unroll
  for (int i = 0; i < 4; i++) {
    if constexpr (N == RUN<float>) words[i] = __float_as_uint(x[i]);
    else words[i] = pack(x[2 * i], x[2 * i + 1]);
  }
  return {words[0], words[1], words[2], words[3]};
}

// Loads elements first .. first + RUN of a row of `count` as f32. Elements of `x` beyond the row do
// not change. ALIGNED: every run is whole and begins at a multiple of 16 bytes.
template <class T, bool ALIGNED>
__device__ __forceinline__ void load_run(float (&x)[RUN<T>], const T* row, int first, int count) {
  if (ALIGNED) {
    unpack_run(x, *reinterpret_cast<const uint4*>(row + first));
  } else {
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) {
      if (first + i < count) x[i] = widen(row[first + i]);
    }
  }
}

template <class T, bool ALIGNED>
__device__ __forceinline__ void store_run(T* row, const float (&x)[RUN<T>], int first, int count) {
  if (ALIGNED) {
    *reinterpret_cast<uint4*>(row + first) = pack_run(x);
  } else {
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) {
      if (first + i < count) row[first + i] = round_to<T>(x[i]);
    }
  }
}

// The same for the N f32 values that go with a run of any type, such as its weights.
template <bool ALIGNED, int N>
__device__ __forceinline__ void load_floats(float (&x)[N], const float* row, int first, int count) {
#pragma unroll
  for (int i = 0; i < N; i += RUN<float>) {
    load_run<float, ALIGNED>(reinterpret_cast<float(&)[4]>(x[i]), row, first + i, count);
  }
}

template <bool ALIGNED, int N>
__device__ __forceinline__ void store_floats(float* row, const float (&x)[N], int first,
                                             int count) {
#pragma unroll
  for (int i = 0; i < N; i += RUN<float>) {
    store_run<float, ALIGNED>(row, reinterpret_cast<const float(&)[4]>(x[i]), first + i, count);
  }
}

// Whether all pointers are multiples of 16 bytes.
template <class... T> __device__ __forceinline__ bool are_aligned(const T*... pointers) {
  return (reinterpret_cast<uintptr_t>(pointers) | ...) % 16 == 0;
}

// Sums the lanes of a warp and the partials of each in a butterfly. Every lane gets the sum.
template <int N> __device__ __forceinline__ float warp_butterfly(float (&partials)[N]) {
#pragma unroll
  for (int lanes = 16; lanes > 0; lanes /= 2) {
#pragma unroll
    for (int i = 0; i < N; i++) partials[i] += __shfl_xor_sync(0xffffffffu, partials[i], lanes);
  }
#pragma unroll
  for (int width = N / 2; width > 0; width /= 2) {
#pragma unroll
    for (int i = 0; i < width; i++) partials[i] += partials[i + width];
  }
  return partials[0];
}
