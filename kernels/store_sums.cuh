// The epilogue of a tensor-core matmul: a thread writes its sums to the output, or adds them to it.

#pragma once

#include "exact.cuh"

// An output matrix. If `existing` (only in f32), sums are added to its values.
template <class T> struct Output {
  T* data;
  int rows, columns;
  bool existing;
};

// Two neighbouring elements, for one load or store.
template <class T> struct alignas(2 * sizeof(T)) Pair {
  T first, second;
};

// Stores a warp's sums of 16 rows by 2 N columns, which begin at (row0, column0). Element
// 4 j + 2 r + e belongs to row lane / 4 + 8 r and column 8 j + 2 (lane mod 4) + e, as in mma.sync.
// All threads of the warp must call it.
template <class T, int N>
__device__ __forceinline__ void store_sums(const Output<T>& out, const float (&sums)[N], int row0,
                                           int column0) {
  int lane = threadIdx.x % 32, row = row0 + lane / 4, column = column0 + lane % 4 * 2;
  auto at = [&](int x) {
    return out.data + (int64_t)(row + x / 2 % 2 * 8) * out.columns + column + x / 4 * 8 + x % 2;
  };
  bool existing = sizeof(T) == sizeof(float) && out.existing;
  uintptr_t address = reinterpret_cast<uintptr_t>(out.data);
  bool aligned = out.columns % 2 == 0 && address % sizeof(Pair<T>) == 0;
  if (!aligned || row0 + 16 > out.rows || column0 + 2 * N > out.columns) {
#pragma unroll
    for (int x = 0; x < N; x++) {
      if (row + x / 2 % 2 * 8 >= out.rows || column + x / 4 * 8 + x % 2 >= out.columns) continue;
      *at(x) = round_to<T>(existing ? widen(*at(x)) + sums[x] : sums[x]);
    }
    return;
  }
  auto pair = [&](int x) -> Pair<T>& { return *reinterpret_cast<Pair<T>*>(at(x)); };
  if (!existing) {
#pragma unroll
    for (int x = 0; x < N; x += 2) pair(x) = {round_to<T>(sums[x]), round_to<T>(sums[x + 1])};
    return;
  }
  Pair<T> old[N / 2];
#pragma unroll
  for (int x = 0; x < N; x += 2) old[x / 2] = pair(x);
  // Keeps all loads before the first store, so that the warp waits for memory once. The compiler
  // would interleave them to save registers.
  __syncwarp();
#pragma unroll
  for (int x = 0; x < N; x += 2) {
    auto [first, second] = old[x / 2];
    pair(x) = {round_to<T>(widen(first) + sums[x]), round_to<T>(widen(second) + sums[x + 1])};
  }
}
