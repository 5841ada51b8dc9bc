// Checksums: sums of squared bit patterns modulo 2^64 (crates/kernels/src/ops/digest.rs). Integer
// addition is associative, so atomics are deterministic here.

#pragma once

#include "common/exact.cuh"

__device__ __forceinline__ uint64_t square(uint32_t bits) { return (uint64_t)bits * bits; }

// Adds `partial` of all lanes of a warp to `*sum`.
__device__ __forceinline__ void add_warp_sum(unsigned long long* sum, unsigned long long partial) {
#pragma unroll
  for (int lanes = 16; lanes > 0; lanes /= 2) {
    partial += __shfl_xor_sync(0xffffffffu, partial, lanes);
  }
  if (threadIdx.x % 32 == 0) atomicAdd(sum, partial);
}
