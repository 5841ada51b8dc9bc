// Where tensor cores find the elements of their operands (PTX ISA, "Matrix fragments" and "Shared
// memory matrix layout"). tests/emulator/cute_check.cc compares these rules with NVIDIA's CuTe.
#pragma once

#include <cstdint>

namespace sass {

struct Coordinate {
  int row, column;
};

// Element `i` of a lane in a warp's 16 rows: of an accumulator (one element per register), or of a
// left operand (two).
constexpr Coordinate fragment_coordinate(int lane, int i) {
  return {lane / 4 + i / 2 % 2 * 8, i / 4 * 8 + lane % 4 * 2 + i % 2};
}

// The same for the right operand of mma.sync, whose 16 rows are k.
constexpr Coordinate right_fragment_coordinate(int lane, int i) {
  return {i / 2 * 8 + lane % 4 * 2 + i % 2, lane / 4};
}

// The 128-byte swizzle: the chunks of 16 bytes in a row are permuted by the row's number.
constexpr uint32_t swizzle(uint32_t address) { return address ^ (address >> 7 & 7) << 4; }

// The descriptor of a wgmma operand in shared memory. Offsets are in bytes.
struct MatrixDescriptor {
  static constexpr uint32_t SWIZZLE_128_BYTES = 1;
  uint32_t start, leading, stride, base_offset, swizzle_mode;

  explicit constexpr MatrixDescriptor(uint64_t bits)
      : start((bits & 0x3fff) << 4),
        leading((bits >> 16 & 0x3fff) << 4),
        stride((bits >> 32 & 0x3fff) << 4),
        base_offset(bits >> 49 & 7),
        swizzle_mode(bits >> 62) {}

  // Of the bf16 element `k` for output `i`. A transposed operand is contiguous along i.
  constexpr uint32_t address(bool is_transposed, unsigned i, unsigned k) const {
    if (!is_transposed) return swizzle(start + i / 8 * stride + i % 8 * 128 + k * 2);
    return swizzle(start + i / 64 * leading + k / 8 * stride + k % 8 * 128 + i % 64 * 2);
  }
};

}  // namespace sass
