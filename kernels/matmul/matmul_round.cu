// Rounds an operand of a `grid` matmul: docs/internals/arithmetic.md, 21.3. Launcher:
// crates/kernels/src/backend/cuda/matmul/round.rs.
//
// A block has one group of several rows, or of several columns, or a square of groups that it rounds
// both ways. The result has the operand's layout, with rows padded to 16 bytes, so the matmuls need
// no kernels for unaligned rows.

#include "common/blocks.cuh"
#include "common/grid_tile.cuh"

namespace blocks {
#include "matmul/blocks.inc"
}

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

// A square of GROUP x GROUP elements exceeds the shared memory of consumer GPUs. So one half of its
// rows is in shared memory, and the other half waits in registers.
constexpr int HALF = GROUP / 2;
using HalfTile = Tile<HALF, GROUP>;
static_assert(blocks::ROUND_BOTH.rows == GROUP && blocks::ROUND_BOTH.columns == GROUP);
static_assert(blocks::ROUND_BOTH.threads == TILE_THREADS);
static_assert(blocks::ROUND_BOTH.shared_bytes == sizeof(HalfTile));
constexpr int TURNS = HALF / HalfTile::RUN_ROWS;
// The runs of a thread are then one partial sum of each of its eight columns, in order.
static_assert(HalfTile::RUN_ROWS == PARTIALS && TILE_THREADS == GROUP);

template <class T>
__device__ __forceinline__ Window<T> window_at(T* matrix, int rows, int columns, int row,
                                               int column) {
  return {matrix + (int64_t)row * columns + column, columns, rows - row, columns - column};
}

// A thread's own run of a turn. Between barriers, no other thread touches it.
__device__ __forceinline__ uint4& own_run(HalfTile& tile, int turn) {
  return *reinterpret_cast<uint4*>(&tile.x[HalfTile::run_row(turn)][HalfTile::run_column()]);
}

__device__ __forceinline__ void swap_halves(HalfTile& tile, uint4 (&waiting)[TURNS]) {
#pragma unroll
  for (int turn = 0; turn < TURNS; turn++) {
    uint4 run = own_run(tile, turn);
    own_run(tile, turn) = waiting[turn];
    waiting[turn] = run;
  }
}

// Continues a thread's partial sums of its columns with the rows in the tile.
__device__ __forceinline__ void add_squares(float (&sums)[8], HalfTile& tile) {
#pragma unroll 4
  for (int turn = 0; turn < TURNS; turn++) {
    float run[8];
    unpack_run(run, own_run(tile, turn));
#pragma unroll
    for (int i = 0; i < 8; i++) sums[i] = fmaf(run[i], run[i], sums[i]);
  }
}

// Replaces the tile's steps by those of the columns. Each warp has one of their partial sums.
__device__ __forceinline__ void find_column_steps(HalfTile& tile, const float (&sums)[8]) {
  __shared__ __align__(16) float partials[PARTIALS][GROUP];
  store_floats<true>(partials[HalfTile::run_row(0)], sums, HalfTile::run_column(), GROUP);
  __syncthreads();
  float column[PARTIALS];
#pragma unroll
  for (int i = 0; i < PARTIALS; i++) column[i] = partials[i][threadIdx.x];
#pragma unroll
  for (int width = PARTIALS / 2; width > 0; width /= 2) {
#pragma unroll
    for (int i = 0; i < width; i++) column[i] += column[i + width];
  }
  tile.steps[threadIdx.x] = step_of(column[0]);
  __syncthreads();
}

template <Rounding R>
__device__ __forceinline__ void round_both_ways(bf16* by_rows, bf16* by_columns, const bf16* from,
                                                int rows, int columns) {
  DYNAMIC_SHARED(HalfTile, shared);
  HalfTile& tile = *shared;
  unsigned squares_per_row = (columns + GROUP - 1) / GROUP;
  int row = blockIdx.x / squares_per_row * GROUP, column = blockIdx.x % squares_per_row * GROUP;

  uint4 waiting[TURNS] = {};
  Window<const bf16> lower = window_at(from, rows, columns, row + HALF, column);
#pragma unroll
  for (int turn = 0; turn < TURNS; turn++) {
    int i = HalfTile::run_row(turn), j = HalfTile::run_column();
    if (i >= lower.rows || j >= lower.columns) continue;
    waiting[turn] = *reinterpret_cast<const uint4*>(lower.at(i, j));
  }
  tile.load(window_at(from, rows, columns, row, column));

  float sums[8] = {};
  auto round_rows = [&](int first) {
    tile.find_steps<Lines::Rows>();
    tile.store<Lines::Rows, R>(window_at(by_rows, rows, columns, first, column));
    add_squares(sums, tile);
  };
  round_rows(row);
  swap_halves(tile, waiting);
  __syncthreads();
  round_rows(row + HALF);

  find_column_steps(tile, sums);
  tile.store<Lines::Columns>(window_at(by_columns, rows, columns, row + HALF, column));
  swap_halves(tile, waiting);
  tile.store<Lines::Columns>(window_at(by_columns, rows, columns, row, column));
}

}  // namespace

// Grid: one block per tile.
#define ROUND(NAME, BLOCK, LINES, ROUNDING)                                               \
  extern "C" __global__ void __launch_bounds__(TILE_THREADS)                              \
      NAME(bf16* to, const bf16* from, int rows, int columns) {                           \
    static_assert(BLOCK.threads == TILE_THREADS);                                         \
    round_operand<BLOCK.rows, BLOCK.columns, Lines::LINES, Rounding::ROUNDING>(           \
        to, from, rows, columns);                                                         \
  }

ROUND(round_rows, blocks::ROUND_ROWS, Rows, Nearest)
ROUND(round_rows_dithered, blocks::ROUND_ROWS, Rows, Dithered)
ROUND(round_columns, blocks::ROUND_COLUMNS, Columns, Nearest)

// Reads `from` once, and writes it rounded by rows and by columns. All rows are aligned runs of 16
// bytes. Grid: one block per square. Shared memory: a HalfTile.
#define ROUND_BOTH(NAME, ROUNDING)                                                     \
  extern "C" __global__ void __launch_bounds__(TILE_THREADS, 2)                        \
      NAME(bf16* by_rows, bf16* by_columns, const bf16* from, int rows, int columns) { \
    round_both_ways<Rounding::ROUNDING>(by_rows, by_columns, from, rows, columns);     \
  }

ROUND_BOTH(round_both, Nearest)
ROUND_BOTH(round_both_dithered, Dithered)
