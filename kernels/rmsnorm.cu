// RMSNorm, plain and fused with the residual. f32 (docs/reference/arithmetic.md, section 5) and
// bf16 (16.5). Launcher: crates/kernels/src/backend/cuda/rmsnorm.rs. One warp per row.

#include "rows.cuh"
#include "tensor_core.cuh"

namespace {

// 1 / sqrt(mean of squares + eps) of this warp's row.
template <class T>
__device__ __forceinline__ float inverse_root(float (&squares)[RUN<T>], int columns, float eps) {
  return 1.0f / sqrtf(warp_butterfly(squares) / (float)columns + eps);
}

template <class T, bool ALIGNED, bool RESIDUAL>
__device__ __forceinline__ void forward(T* out, float* rstd, T* sum, const T* residual,
                                        const T* inp, const float* weight, int64_t rows,
                                        int columns, float eps) {
  int64_t row = (int64_t)blockIdx.x * (blockDim.x / 32) + threadIdx.x / 32;
  int lane = threadIdx.x % 32;
  if (row >= rows) return;
  out += row * columns, inp += row * columns;
  if (RESIDUAL) sum += row * columns, residual += row * columns;
  float squares[RUN<T>] = {};
  for (int first = lane * RUN<T>; first < columns; first += 32 * RUN<T>) {
    float x[RUN<T>] = {};
    load_run<T, ALIGNED>(x, inp, first, columns);
    if (RESIDUAL) {
      float r[RUN<T>] = {};
      load_run<T, ALIGNED>(r, residual, first, columns);
#pragma unroll
      for (int i = 0; i < RUN<T>; i++) x[i] = widen(round_to<T>(r[i] + x[i]));
      store_run<T, ALIGNED>(sum, x, first, columns);
    }
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) {
      if (ALIGNED || first + i < columns) squares[i] = fmaf(x[i], x[i], squares[i]);
    }
  }
  float r = inverse_root<T>(squares, columns, eps);
  if (lane == 0) rstd[row] = r;
  // Reads this lane's own elements again; they are still in the caches.
  const T* from = RESIDUAL ? sum : inp;
  for (int first = lane * RUN<T>; first < columns; first += 32 * RUN<T>) {
    float x[RUN<T>] = {}, w[RUN<T>] = {};
    load_run<T, ALIGNED>(x, from, first, columns);
    load_floats<ALIGNED>(w, weight, first, columns);
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) x[i] = (x[i] * r) * w[i];
    store_run<T, ALIGNED>(out, x, first, columns);
  }
}

// Rows in a group of weight gradients, and partial sums in a group. In `tc`, results depend on
// both.
constexpr int GROUP = 64, PARTIALS = 8;

// The factor of `inp` in the input gradient of this warp's row.
template <class T, bool ALIGNED>
__device__ __forceinline__ float input_scale(const T* dout, const T* inp, const float* weight,
                                             float rstd, int columns) {
  float dots[RUN<T>] = {};
#pragma unroll(ALIGNED ? 4 : 1)
  for (int first = threadIdx.x % 32 * RUN<T>; first < columns; first += 32 * RUN<T>) {
    float x[RUN<T>] = {}, g[RUN<T>] = {}, w[RUN<T>] = {};
    load_run<T, ALIGNED>(x, inp, first, columns);
    load_run<T, ALIGNED>(g, dout, first, columns);
    load_floats<ALIGNED>(w, weight, first, columns);
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) {
      if (ALIGNED || first + i < columns) dots[i] = fmaf(g[i] * w[i], x[i], dots[i]);
    }
  }
  return ((rstd * rstd) * rstd) * (warp_butterfly(dots) / (float)columns);
}

// One run of a row of `dinp`, `dout` and `inp`.
template <class T, bool ALIGNED> struct BackwardRun {
  float d[RUN<T>] = {}, g[RUN<T>] = {}, x[RUN<T>] = {};

  __device__ void load(const T* dinp, const T* dout, const T* inp, int first, int columns) {
    load_run<T, ALIGNED>(d, dinp, first, columns);
    load_run<T, ALIGNED>(g, dout, first, columns);
    load_run<T, ALIGNED>(x, inp, first, columns);
  }

  __device__ void add_input_gradient(const float (&w)[RUN<T>], float rstd, float scale) {
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) d[i] = d[i] + fmaf(g[i] * w[i], rstd, -(x[i] * scale));
  }

  __device__ void add_weight_gradient(float (&sums)[RUN<T>], float rstd) const {
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) sums[i] = fmaf(g[i], x[i] * rstd, sums[i]);
  }
};

template <class T, bool ALIGNED>
__device__ __forceinline__ void backward_input(T* dinp, const T* dout, const T* inp,
                                               const float* weight, const float* rstd,
                                               int64_t rows, int columns) {
  int64_t row = (int64_t)blockIdx.x * (blockDim.x / 32) + threadIdx.x / 32;
  if (row >= rows) return;
  dinp += row * columns, dout += row * columns, inp += row * columns;
  float r = rstd[row], scale = input_scale<T, ALIGNED>(dout, inp, weight, r, columns);
  for (int first = threadIdx.x % 32 * RUN<T>; first < columns; first += 32 * RUN<T>) {
    float w[RUN<T>] = {};
    load_floats<ALIGNED>(w, weight, first, columns);
    BackwardRun<T, ALIGNED> run;
    run.load(dinp, dout, inp, first, columns);
    run.add_input_gradient(w, r, scale);
    store_run<T, ALIGNED>(dinp, run.d, first, columns);
  }
}

// The butterfly of eight partials is a binary tree whose leaves are 0, 4, 2, 6, 1, 5, 3, 7.
// This adds leaf number `leaf` of a run. A finished left subtree waits for its sibling: one of one
// or two leaves in `pending`, and the half in `sums`, which receives the result.
template <bool ALIGNED>
__device__ __forceinline__ void add_leaf(float* sums, float (&x)[RUN<bf16>], int leaf, int first,
                                         int columns) {
  // (2, RUN, runs), so that neighbouring threads use different banks.
  DYNAMIC_SHARED(float, pending);
  int runs = (columns + RUN<bf16> - 1) / RUN<bf16>;
#pragma unroll
  for (int level = 0; level < 2; level++) {
    float* left = pending + level * RUN<bf16> * runs + first / RUN<bf16>;
    if ((leaf >> level & 1) == 0) {
#pragma unroll
      for (int i = 0; i < RUN<bf16>; i++) left[i * runs] = x[i];
      return;
    }
#pragma unroll
    for (int i = 0; i < RUN<bf16>; i++) x[i] = left[i * runs] + x[i];
  }
  if (leaf == PARTIALS - 1) {
    float half[RUN<bf16>] = {};
    load_floats<ALIGNED>(half, sums, first, columns);
#pragma unroll
    for (int i = 0; i < RUN<bf16>; i++) x[i] = half[i] + x[i];
  }
  store_floats<ALIGNED>(sums, x, first, columns);
}

// One block of eight warps per group of 64 rows; `sums` is (groups, columns). The block takes the
// eight rows of one partial at a time. First each warp reduces a row. Then, while the rows are
// still in the caches, each thread follows a run of columns through them, so that its weights and
// its chain of weight gradients stay in registers.
template <bool ALIGNED>
__device__ __forceinline__ void backward_groups(bf16* dinp, float* sums, const bf16* dout,
                                                const bf16* inp, const float* weight,
                                                const float* rstd, int64_t rows, int columns) {
  // Rows whose loads are in flight together.
  constexpr int BATCH = ALIGNED ? 4 : 1;
  __shared__ float rstds[GROUP], scales[GROUP];
  int64_t row0 = (int64_t)blockIdx.x * GROUP;
  int count = rows - row0 < GROUP ? rows - row0 : GROUP;
  auto at = [&](int row) { return (row0 + row) * columns; };
#pragma unroll 1
  for (int leaf = 0; leaf < PARTIALS; leaf++) {
    int partial = (leaf & 1) << 2 | (leaf & 2) | leaf >> 2;
    if (int row = partial + threadIdx.x / 32 * PARTIALS; row < count) {
      float r = rstd[row0 + row];
      float scale = input_scale<bf16, ALIGNED>(dout + at(row), inp + at(row), weight, r, columns);
      if (threadIdx.x % 32 == 0) rstds[row] = r, scales[row] = scale;
    }
    __syncthreads();
    for (int first = threadIdx.x * RUN<bf16>; first < columns; first += blockDim.x * RUN<bf16>) {
      float w[RUN<bf16>] = {}, chain[RUN<bf16>] = {};
      load_floats<ALIGNED>(w, weight, first, columns);
#pragma unroll 1
      for (int batch = partial; batch < count; batch += BATCH * PARTIALS) {
        BackwardRun<bf16, ALIGNED> runs[BATCH];
#pragma unroll
        for (int i = 0; i < BATCH; i++) {
          // Loading another row in place of a missing one avoids a branch between the loads.
          int64_t from = at(min(batch + i * PARTIALS, count - 1));
          runs[i].load(dinp + from, dout + from, inp + from, first, columns);
        }
#pragma unroll
        for (int i = 0; i < BATCH; i++) {
          int row = batch + i * PARTIALS;
          if (row >= count) break;
          runs[i].add_weight_gradient(chain, rstds[row]);
          runs[i].add_input_gradient(w, rstds[row], scales[row]);
          store_run<bf16, ALIGNED>(dinp + at(row), runs[i].d, first, columns);
        }
      }
      add_leaf<ALIGNED>(sums + (int64_t)blockIdx.x * columns, chain, leaf, first, columns);
    }
  }
}

}  // namespace

#define FORWARD(T, NAME, SUFFIX, ALIGNED)                                                         \
  extern "C" __global__ void rmsnorm_forward_##NAME##SUFFIX(                                      \
      T* out, float* rstd, const T* inp, const float* weight, int64_t rows, int columns,          \
      float eps) {                                                                                \
    forward<T, ALIGNED, false>(out, rstd, nullptr, nullptr, inp, weight, rows, columns, eps);     \
  }                                                                                               \
  extern "C" __global__ void rmsnorm_forward_residual_##NAME##SUFFIX(                             \
      T* out, float* rstd, T* sum, const T* residual, const T* inp, const float* weight,          \
      int64_t rows, int columns, float eps) {                                                     \
    forward<T, ALIGNED, true>(out, rstd, sum, residual, inp, weight, rows, columns, eps);         \
  }                                                                                               \
  extern "C" __global__ void rmsnorm_backward_input_##NAME##SUFFIX(                               \
      T* dinp, const T* dout, const T* inp, const float* weight, const float* rstd, int64_t rows, \
      int columns) {                                                                              \
    backward_input<T, ALIGNED>(dinp, dout, inp, weight, rstd, rows, columns);                     \
  }

// `_any` accepts rows of any length and alignment. The others need whole, aligned runs of 16 bytes.
FORWARD(float, f32, , true)
FORWARD(float, f32, _any, false)
FORWARD(bf16, bf16, , true)
FORWARD(bf16, bf16, _any, false)

#define GROUPS(SUFFIX, ALIGNED)                                                                  \
  extern "C" __global__ void rmsnorm_backward_groups_bf16##SUFFIX(                               \
      bf16* dinp, float* sums, const bf16* dout, const bf16* inp, const float* weight,           \
      const float* rstd, int64_t rows, int columns) {                                            \
    backward_groups<ALIGNED>(dinp, sums, dout, inp, weight, rstd, rows, columns);                \
  }
GROUPS(, true)
GROUPS(_any, false)

// The same sums for rows that are too long for shared memory. Runs after rmsnorm_backward_input.
// One thread per column, one row of blocks per group.
extern "C" __global__ void rmsnorm_backward_weight_groups_bf16(float* sums, const bf16* dout,
                                                               const bf16* inp, const float* rstd,
                                                               int64_t rows, int columns) {
  int column = blockIdx.x * blockDim.x + threadIdx.x;
  if (column >= columns) return;
  for (int64_t group = blockIdx.y; group * GROUP < rows; group += gridDim.y) {
    float p[PARTIALS] = {};
    for (int r = 0; r < GROUP && group * GROUP + r < rows; r++) {
      int64_t row = group * GROUP + r, at = row * columns + column;
      p[r % PARTIALS] = fmaf(widen(dout[at]), widen(inp[at]) * rstd[row], p[r % PARTIALS]);
    }
    sums[group * columns + column] =
        ((p[0] + p[4]) + (p[2] + p[6])) + ((p[1] + p[5]) + (p[3] + p[7]));
  }
}

// For each part, dweight += the sums of its `groups`, as one chain from 0. One thread per column.
extern "C" __global__ void rmsnorm_backward_weight_bf16(float* dweight, const float* sums,
                                                        int64_t groups, int columns, int parts) {
  int column = blockIdx.x * blockDim.x + threadIdx.x;
  if (column >= columns) return;
  float total = dweight[column];
  for (int part = 0; part < parts; part++, sums += groups * columns) {
    float sum = 0.0f;
    // There are few threads, so each needs many loads in flight.
#pragma unroll 16
    for (int64_t group = 0; group < groups; group++) sum += sums[group * columns + column];
    total += sum;
  }
  dweight[column] = total;
}

// f32: one chain over rows that begins with the old value. One thread per column.
extern "C" __global__ void rmsnorm_backward_weight_f32(float* dweight, const float* dout,
                                                       const float* inp, const float* rstd,
                                                       int64_t rows, int columns) {
  int column = blockIdx.x * blockDim.x + threadIdx.x;
  if (column >= columns) return;
  float sum = dweight[column];
  for (int64_t row = 0; row < rows; row++) {
    int64_t at = row * columns + column;
    sum = fmaf(dout[at], inp[at] * rstd[row], sum);
  }
  dweight[column] = sum;
}
