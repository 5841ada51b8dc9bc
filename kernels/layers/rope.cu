// Rotary position embedding, in place on packed rows of bf16 (docs/internals/arithmetic.md,
// 16.6). Launcher: crates/kernels/src/backend/cuda/rope.rs. One warp per row. A lane
// rotates a run of 16 bytes in the first half of a head with the same run of the second half.

#include "common/rows.cuh"

namespace {

// `cos` and `sin` are the row's (D/2).
template <class T, bool ALIGNED>
__device__ __forceinline__ void rotate_row(T* row, const float* cos, const float* sin, int heads,
                                           int half, float direction) {
  unsigned runs_per_head = (half + RUN<T> - 1) / RUN<T>;
  for (unsigned run = threadIdx.x % 32; run < heads * runs_per_head; run += 32) {
    T* head = row + run / runs_per_head * 2 * half;
    int first = run % runs_per_head * RUN<T>;
    float a[RUN<T>] = {}, b[RUN<T>] = {}, c[RUN<T>] = {}, s[RUN<T>] = {};
    load_run<T, ALIGNED>(a, head, first, half);
    load_run<T, ALIGNED>(b, head + half, first, half);
    load_floats<ALIGNED>(c, cos, first, half);
    load_floats<ALIGNED>(s, sin, first, half);
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) {
      float sine = s[i] * direction, rotated = fmaf(a[i], c[i], -(b[i] * sine));
      b[i] = fmaf(b[i], c[i], a[i] * sine);
      a[i] = rotated;
    }
    store_run<T, ALIGNED>(head, a, first, half);
    store_run<T, ALIGNED>(head + half, b, first, half);
  }
}

template <class T>
__device__ __forceinline__ void rotate(T* x, const float* cos, const float* sin, unsigned rows,
                                       int heads, int half, int width, int seq_len,
                                       const unsigned* positions, float direction) {
  unsigned row = blockIdx.x * (blockDim.x / 32) + threadIdx.x / 32;
  if (row >= rows) return;
  int64_t position = positions ? positions[row] : row % seq_len;
  x += (int64_t)row * width, cos += position * half, sin += position * half;
  if (are_aligned(x, x + half, cos, sin)) rotate_row<T, true>(x, cos, sin, heads, half, direction);
  else rotate_row<T, false>(x, cos, sin, heads, half, direction);
}

}  // namespace

// `positions` has the position of each row. If it is null, the rows are sequences of `seq_len`.
// `direction` is 1 for forward and -1 for backward.
#define ROTATE(T, NAME)                                                                            \
  extern "C" __global__ void rope_rotate_##NAME(T* x, const float* cos, const float* sin,          \
                                                unsigned rows, int heads, int half, int width,     \
                                                int seq_len, const unsigned* positions,            \
                                                float direction) {                                 \
    rotate<T>(x, cos, sin, rows, heads, half, width, seq_len, positions, direction);               \
  }
ROTATE(bf16, bf16)
