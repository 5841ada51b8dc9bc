// The descriptors of wgmma's operands. tests/emulator/cute_check.cc compiles this file for the host, and
// compares them with those of NVIDIA's CuTe.

#pragma once

#include <stdint.h>

namespace hopper {

// Describes an operand in shared memory, swizzled by 128 bytes: boxes of 64 elements by rows of 128
// bytes, and eight rows are 1,024 bytes. `leading` is the distance in bytes between boxes of an
// operand that is stored across k. It is not used for one stored along k.
__device__ __forceinline__ uint64_t descriptor(uint64_t shared_address, uint32_t leading) {
  uint64_t start = (shared_address & 0x3ffff) >> 4;
  return start | (uint64_t)(leading >> 4) << 16 | (uint64_t)(1024 >> 4) << 32 | 1ull << 62;
}

// The same operand `bytes` later, a multiple of 16. This is cheaper than a new descriptor.
__device__ __forceinline__ uint64_t further(uint64_t operand, uint32_t bytes) {
  return operand + (bytes >> 4);
}

}  // namespace hopper
