// Rounds an operand of a `grid` matmul: docs/reference/arithmetic.md, 21.3. Launcher:
// crates/kernels/src/backend/cuda/matmul/grid.rs.
//
// A block has one group of several rows, or of several columns. The result has the operand's
// layout, with rows padded to 16 bytes, so the matmuls need no kernels for unaligned rows.

#include "grid_tile.cuh"

using namespace grid;

namespace {

template <int ROWS, int COLUMNS, Lines L, Rounding R>
__device__ __forceinline__ void round_operand(bf16* to, const bf16* from, int rows, int columns) {
  __shared__ Tile<ROWS, COLUMNS> tile;
  unsigned tiles_per_row = (columns + COLUMNS - 1) / COLUMNS;
  int row = blockIdx.x / tiles_per_row * ROWS, column = blockIdx.x % tiles_per_row * COLUMNS;
  int padded = (columns + 7) / 8 * 8;
  tile.load({from + (int64_t)row * columns + column, columns, rows - row, columns - column});
  tile.template find_steps<L>();
  to += (int64_t)row * padded + column;
  tile.template store<L, R>({to, padded, rows - row, padded - column});
}

}  // namespace

// Grid: one block per tile.
#define ROUND(NAME, ROWS, COLUMNS, LINES, ROUNDING)                                          \
  extern "C" __global__ void __launch_bounds__(TILE_THREADS)                                 \
      NAME(bf16* to, const bf16* from, int rows, int columns) {                              \
    round_operand<ROWS, COLUMNS, Lines::LINES, Rounding::ROUNDING>(to, from, rows, columns); \
  }

ROUND(round_rows, 32, GROUP, Rows, Nearest)
ROUND(round_rows_dithered, 32, GROUP, Rows, Dithered)
ROUND(round_columns, GROUP, 64, Columns, Nearest)
