// A tile in shared memory whose rows or columns are rounded as groups of the `grid` profile.
//
// Global memory wants 16 consecutive bytes per thread, and a sum of squares wants every eighth
// element. Shared memory serves both, so each element is read once and written once.

#pragma once

#include "common/grid.cuh"
#include "common/rows.cuh"
#include "common/tensor_core.cuh"

namespace grid {

// The threads of a block, all of which must call each function of a tile.
constexpr int TILE_THREADS = 256;
// The partial sums of a group, and the threads that compute them.
constexpr int PARTIALS = 8;

// Which lines of a tile are its groups.
enum class Lines { Rows, Columns };
enum class Rounding { Nearest, Dithered };

// The part of a matrix from a tile's corner on. Rows are `stride` elements apart.
template <class T> struct Window {
  T* corner;
  int stride, rows, columns;

  __device__ T* at(int row, int column) const { return corner + (int64_t)row * stride + column; }
};

// Adds the partial sums of eight neighbouring threads. Each gets the result.
__device__ __forceinline__ float add_partials(float partial) {
#pragma unroll
  for (int distance = PARTIALS / 2; distance > 0; distance /= 2) {
    partial += __shfl_xor_sync(0xffffffffu, partial, distance);
  }
  return partial;
}

// Calls `visit(line, partial)` in eight neighbouring threads for each of COUNT lines.
template <int COUNT, class F> __device__ __forceinline__ void for_each_line(F visit) {
#pragma unroll 1
  for (int first = 0; first < COUNT; first += TILE_THREADS / PARTIALS) {
    visit(first + threadIdx.x / PARTIALS, threadIdx.x % PARTIALS);
  }
}

template <int ROWS, int COLUMNS> struct alignas(16) Tile {
  static constexpr int MOST_LINES = ROWS > COLUMNS ? ROWS : COLUMNS;
  // The padding puts eight rows in different banks.
  bf16 x[ROWS][COLUMNS + 8];
  float squares[MOST_LINES], steps[MOST_LINES];

  // A thread copies 16 bytes at this column, in every RUN_ROWS-th row.
  static constexpr int RUN_ROWS = TILE_THREADS / (COLUMNS / 8);
  __device__ static int run_column() { return threadIdx.x % (COLUMNS / 8) * 8; }
  __device__ static int run_row(int turn) { return threadIdx.x / (COLUMNS / 8) + turn * RUN_ROWS; }

  // Elements outside the window are zeros, which change no step.
  __device__ __forceinline__ void load(Window<const bf16> from) {
    if (are_aligned(from.corner) && (from.stride | from.columns) % 8 == 0) {
#pragma unroll
      for (int turn = 0; turn < ROWS / RUN_ROWS; turn++) {
        int row = run_row(turn), column = run_column();
        bool inside = row < from.rows && column < from.columns;
        cp_async_16(shared_address(&x[row][column]), from.at(row, column), inside);
      }
      cp_async_commit();
      cp_async_wait<0>();
    } else {
#pragma unroll 4
      for (unsigned first = 0; first < ROWS * COLUMNS; first += TILE_THREADS) {
        int row = (first + threadIdx.x) / COLUMNS, column = (first + threadIdx.x) % COLUMNS;
        bool inside = row < from.rows && column < from.columns;
        x[row][column] = inside ? *from.at(row, column) : bf16_zero();
      }
    }
    __syncthreads();
  }

  template <Lines L> __device__ __forceinline__ void find_steps() {
    constexpr int LENGTH = L == Lines::Rows ? COLUMNS : ROWS;
    for_each_line<ROWS * COLUMNS / LENGTH>([&](int line, int partial) {
      float sum = 0.0f;
#pragma unroll
      for (int i = 0; i < LENGTH; i += PARTIALS) {
        float value = widen(L == Lines::Rows ? x[line][i + partial] : x[i + partial][line]);
        sum = fmaf(value, value, sum);
      }
      sum = add_partials(sum);
      if (partial != 0) return;
      squares[line] = sum;
      steps[line] = step_of(sum);
    });
    __syncthreads();
  }

  // Writes the elements, rounded to `steps`. The window's rows consist of aligned runs of 16 bytes.
  template <Lines L, Rounding R = Rounding::Nearest>
  __device__ __forceinline__ void store(Window<bf16> to) const {
    static_assert(L == Lines::Rows || R == Rounding::Nearest, "only rows are dithered");
    int column = run_column();
    float column_steps[8];
    if (L == Lines::Columns) load_floats<true>(column_steps, steps, column, COLUMNS);
#pragma unroll
    for (int turn = 0; turn < ROWS / RUN_ROWS; turn++) {
      int row = run_row(turn);
      if (row >= to.rows || column >= to.columns) break;
      float run[8];
      load_run<bf16, true>(run, x[row], column, COLUMNS);
#pragma unroll
      for (int i = 0; i < 8; i++) {
        float step = L == Lines::Rows ? steps[row] : column_steps[i];
        if (R == Rounding::Dithered) {
          int hash = (__float_as_uint(squares[row]) + column + i) * 0x9e3779b9u;
          run[i] = fmaf((float)hash, step * 0x1p-32f, run[i]);
        }
        run[i] = nearest(run[i], step);
      }
      // The compiler would split a plain assignment into four stores.
      uint4 words = pack_run(run);
      asm volatile("st.global.v4.u32 [%0], {%1, %2, %3, %4};" ::"l"(to.at(row, column)),
                   "r"(words.x), "r"(words.y), "r"(words.z), "r"(words.w));
    }
  }
};

}  // namespace grid
