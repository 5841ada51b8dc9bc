// The tiles of the attention gradients on Hopper, and their matmuls.

#pragma once

#include "common/hopper.cuh"

#ifdef HOPPER
namespace attention_wgmma {

using namespace hopper;

// A tile has 64 rows of a head: D / 64 boxes of 64 rows by 64 elements, 8 KiB each.
constexpr int ROWS = 64, BOX = ROWS * 64;
template <int D> constexpr int TILE = ROWS * D;

// Loads 64 rows of a head, from `row` of the batch on. The head begins at column `x`. Rows past the
// end of a document are those of the next. They are multiplied by masked zeros only, which changes
// no sum unless they are not finite, and then the step fails anyway.
template <int D>
__device__ __forceinline__ void fetch(bf16* to, const TensorMap& map, uint64_t* full, int x,
                                      int row) {
#pragma unroll
  for (int part = 0; part < D / 64; part++) {
    fetch_box(to + part * BOX, map, full, x + 64 * part, row, 0);
  }
}

// sums (64 x 64) += rows of `a` times rows of `b`.
template <int D>
__device__ __forceinline__ void along_heads(float (&sums)[32], const bf16* a, const bf16* b,
                                            Start start = Start::Existing) {
  uint64_t left = operand(a, 0), right = operand(b, 0);
#pragma unroll
  for (int d = 0; d < D; d += 16) {
    uint32_t bytes = (d / 64 * BOX + d % 64) * sizeof(bf16);
    wgmma_m64n64k16<0, 0>(sums, further(left, bytes), further(right, bytes), start);
    start = Start::Existing;
  }
}

// sums (64 x D) += `x` (64 x 64) times rows of `b`.
template <int D>
__device__ __forceinline__ void over_rows(float (&sums)[D / 2], const uint32_t (&x)[4][4],
                                          const bf16* b, Start start = Start::Existing) {
  uint64_t first = operand(b, BOX * sizeof(bf16));
#pragma unroll
  for (int j = 0; j < ROWS / 16; j++) {
    uint64_t rows = further(first, j * 16 * 64 * sizeof(bf16));
    if constexpr (D == 128) wgmma_m64n128k16<1>(sums, x[j], rows, start);
    else wgmma_m64n64k16<1>(sums, x[j], rows, start);
    start = Start::Existing;
  }
}

}  // namespace attention_wgmma
#endif
