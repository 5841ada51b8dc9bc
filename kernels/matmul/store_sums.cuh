// The epilogue of a tensor-core matmul: a thread writes its sums to the output, or adds them to it.

#pragma once

#include "common/exact.cuh"

// An output matrix. If `existing`, sums are added to its values.
template <class T> struct Output {
  T* data;
  int rows, columns;
  bool existing;
};

// Two neighbouring elements, for one load or store.
template <class T> struct alignas(2 * sizeof(T)) Pair {
  T first, second;
};

// A warp's 16 rows by 2 N columns of an output, which begin at (row0, column0). A thread's element
// 4 j + 2 r + e is in row lane / 4 + 8 r and column 8 j + 2 (lane mod 4) + e, as in mma.sync.
template <class T, int N> struct WarpOutput {
  const Output<T>& out;
  int row0, column0;

  __device__ int row(int x) const { return row0 + int(threadIdx.x % 32 / 4) + x / 2 % 2 * 8; }
  __device__ int column(int x) const {
    return column0 + int(threadIdx.x % 4 * 2) + x / 4 * 8 + x % 2;
  }
  __device__ bool has(int x) const { return row(x) < out.rows && column(x) < out.columns; }
  __device__ T* at(int x) const { return out.data + (int64_t)row(x) * out.columns + column(x); }
  __device__ Pair<T>& pair(int x) const { return *reinterpret_cast<Pair<T>*>(at(x)); }
  // Whether all elements exist, in aligned pairs.
  __device__ bool is_whole() const {
    uintptr_t address = reinterpret_cast<uintptr_t>(out.data);
    bool aligned = out.columns % 2 == 0 && address % sizeof(Pair<T>) == 0;
    return aligned && row0 + 16 <= out.rows && column0 + 2 * N <= out.columns;
  }
};

// Sets a warp's sums to the output's existing values, if it has any. Other sums do not change.
template <class T, int N>
__device__ __forceinline__ void load_sums(const Output<T>& out, float (&sums)[N], int row0,
                                          int column0) {
  if (!out.existing) return;
  const WarpOutput<T, N> tile{out, row0, column0};
#pragma unroll
  for (int x = 0; x < N; x++) {
    if (tile.has(x)) sums[x] = widen(*tile.at(x));
  }
}

// Stores a warp's sums. All threads of the warp must call it.
template <class T, int N>
__device__ __forceinline__ void store_sums(const Output<T>& out, const float (&sums)[N], int row0,
                                           int column0) {
  const WarpOutput<T, N> tile{out, row0, column0};
  bool existing = out.existing;
  if (!tile.is_whole()) {
#pragma unroll
    for (int x = 0; x < N; x++) {
      if (!tile.has(x)) continue;
      *tile.at(x) = round_to<T>(existing ? widen(*tile.at(x)) + sums[x] : sums[x]);
    }
    return;
  }
  if (!existing) {
#pragma unroll
    for (int x = 0; x < N; x += 2) tile.pair(x) = {round_to<T>(sums[x]), round_to<T>(sums[x + 1])};
    return;
  }
  Pair<T> old[N / 2];
#pragma unroll
  for (int x = 0; x < N; x += 2) old[x / 2] = tile.pair(x);
  // Keeps all loads before the first store, so that the warp waits for memory once. The compiler
  // would interleave them to save registers.
  __syncwarp();
#pragma unroll
  for (int x = 0; x < N; x += 2) {
    auto [first, second] = old[x / 2];
    tile.pair(x) = {round_to<T>(widen(first) + sums[x]), round_to<T>(widen(second) + sums[x + 1])};
  }
}
