// The exact sum of a tensor core: docs/internals/arithmetic.md 16.2, after MMA-Sim
// (arXiv:2511.10909), Khattak and Mikaitis (arXiv:2512.07004) and Hawkeye (arXiv:2603.20421). It
// uses integers only.
#pragma once

#include <cstdint>

namespace sass {

// G, F and E of the definition.
struct TensorCore {
  int group, fraction_bits, lowest_alignment;
};
constexpr TensorCore HOPPER{16, 25, -133}, AMPERE{8, 24, -132};

// One warp's part of an mma.sync or a wgmma: sums (16, columns) += a (16, 16) b (16, columns).
struct MatmulTile {
  static constexpr int ROWS = 16, K = 16, MAX_COLUMNS = 128;
  int columns;
  // The bits of bf16 and f32 numbers.
  uint16_t a[ROWS][K], b[MAX_COLUMNS][K];
  uint32_t sums[MAX_COLUMNS][ROWS];
};

void accumulate(MatmulTile& tile, TensorCore core);

}  // namespace sass
