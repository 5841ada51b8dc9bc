// RMSNorm, plain and fused with the residual, with bf16 activations (docs/internals/arithmetic.md,
// 16.5). Launcher: crates/kernels/src/backend/cuda/rmsnorm.rs. One warp per row.
//
// S is the type of the residual stream and its gradient. T is that of the other activations, and
// decides the order of sums. The kernels named `f32_bf16` have S = float and T = bf16 (21.6).

#include "common/rows.cuh"
#include "common/tensor_core.cuh"

namespace {

// The elements of the stream that go with one run of the other activations.
template <bool ALIGNED, class S, int N>
__device__ __forceinline__ void load_stream(float (&x)[N], const S* row, int first, int count) {
  if constexpr (N == RUN<S>) load_run<S, ALIGNED>(x, row, first, count);
  else load_floats<ALIGNED>(x, row, first, count);
}

template <bool ALIGNED, class S, int N>
__device__ __forceinline__ void store_stream(S* row, const float (&x)[N], int first, int count) {
  if constexpr (N == RUN<S>) store_run<S, ALIGNED>(row, x, first, count);
  else store_floats<ALIGNED>(row, x, first, count);
}

// 1 / sqrt(mean of squares + eps) of this warp's row.
template <class T>
__device__ __forceinline__ float inverse_root(float (&squares)[RUN<T>], int columns, float eps) {
  return 1.0f / sqrtf(warp_butterfly(squares) / (float)columns + eps);
}

// `inp` is the stream, or with RESIDUAL the output of a sublayer.
template <class S, class T, bool ALIGNED, bool RESIDUAL, class Input>
__device__ __forceinline__ void forward(T* out, float* rstd, S* sum, const S* residual,
                                        const Input* inp, const float* weight, int64_t rows,
                                        int columns, float eps) {
  int64_t row = (int64_t)blockIdx.x * (blockDim.x / 32) + threadIdx.x / 32;
  int lane = threadIdx.x % 32;
  if (row >= rows) return;
  out += row * columns, inp += row * columns;
  if (RESIDUAL) sum += row * columns, residual += row * columns;
  float squares[RUN<T>] = {};
  for (int first = lane * RUN<T>; first < columns; first += 32 * RUN<T>) {
    float x[RUN<T>] = {};
    load_stream<ALIGNED>(x, inp, first, columns);
    if (RESIDUAL) {
      float r[RUN<T>] = {};
      load_stream<ALIGNED>(r, residual, first, columns);
#pragma unroll
      for (int i = 0; i < RUN<T>; i++) x[i] = widen(round_to<S>(r[i] + x[i]));
      store_stream<ALIGNED>(sum, x, first, columns);
    }
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) {
      if (ALIGNED || first + i < columns) squares[i] = fmaf(x[i], x[i], squares[i]);
    }
  }
  float r = inverse_root<T>(squares, columns, eps);
  if (lane == 0) rstd[row] = r;
  // Reads this lane's own elements again; they are still in the caches.
  const S* from = sum;
  if constexpr (!RESIDUAL) from = inp;
  for (int first = lane * RUN<T>; first < columns; first += 32 * RUN<T>) {
    float x[RUN<T>] = {}, w[RUN<T>] = {};
    load_stream<ALIGNED>(x, from, first, columns);
    load_floats<ALIGNED>(w, weight, first, columns);
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) x[i] = (x[i] * r) * w[i];
    store_run<T, ALIGNED>(out, x, first, columns);
  }
}

// Rows in a group of weight gradients, and partial sums in a group. In `bf16`, results depend on
// both.
constexpr int GROUP = 64, PARTIALS = 8;

// The factor of `inp` in the input gradient of this warp's row.
template <class S, class T, bool ALIGNED>
__device__ __forceinline__ float input_scale(const T* dout, const S* inp, const float* weight,
                                             float rstd, int columns) {
  float dots[RUN<T>] = {};
#pragma unroll(ALIGNED ? 4 : 1)
  for (int first = threadIdx.x % 32 * RUN<T>; first < columns; first += 32 * RUN<T>) {
    float x[RUN<T>] = {}, g[RUN<T>] = {}, w[RUN<T>] = {};
    load_stream<ALIGNED>(x, inp, first, columns);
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
template <class S, class T, bool ALIGNED> struct BackwardRun {
  float d[RUN<T>] = {}, g[RUN<T>] = {}, x[RUN<T>] = {};

  __device__ void load(const S* dinp, const T* dout, const S* inp, int first, int columns) {
    load_stream<ALIGNED>(d, dinp, first, columns);
    load_run<T, ALIGNED>(g, dout, first, columns);
    load_stream<ALIGNED>(x, inp, first, columns);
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

template <class S, class T, bool ALIGNED>
__device__ __forceinline__ void backward_input(S* dinp, const T* dout, const S* inp,
                                               const float* weight, const float* rstd,
                                               int64_t rows, int columns) {
  int64_t row = (int64_t)blockIdx.x * (blockDim.x / 32) + threadIdx.x / 32;
  if (row >= rows) return;
  dinp += row * columns, dout += row * columns, inp += row * columns;
  float r = rstd[row], scale = input_scale<S, T, ALIGNED>(dout, inp, weight, r, columns);
  for (int first = threadIdx.x % 32 * RUN<T>; first < columns; first += 32 * RUN<T>) {
    float w[RUN<T>] = {};
    load_floats<ALIGNED>(w, weight, first, columns);
    BackwardRun<S, T, ALIGNED> run;
    run.load(dinp, dout, inp, first, columns);
    run.add_input_gradient(w, r, scale);
    store_stream<ALIGNED>(dinp, run.d, first, columns);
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
template <class S, bool ALIGNED>
__device__ __forceinline__ void backward_groups(S* dinp, float* sums, const bf16* dout,
                                                const S* inp, const float* weight,
                                                const float* rstd, int64_t rows, int columns) {
  // Rows whose loads are in flight together. Those of an f32 stream need more registers.
  constexpr int BATCH = ALIGNED ? 8 / sizeof(S) : 1;
  __shared__ float rstds[GROUP], scales[GROUP];
  int64_t row0 = (int64_t)blockIdx.x * GROUP;
  int count = rows - row0 < GROUP ? rows - row0 : GROUP;
  auto at = [&](int row) { return (row0 + row) * columns; };
#pragma unroll 1
  for (int leaf = 0; leaf < PARTIALS; leaf++) {
    int partial = (leaf & 1) << 2 | (leaf & 2) | leaf >> 2;
    if (int row = partial + threadIdx.x / 32 * PARTIALS; row < count) {
      float r = rstd[row0 + row];
      float scale =
          input_scale<S, bf16, ALIGNED>(dout + at(row), inp + at(row), weight, r, columns);
      if (threadIdx.x % 32 == 0) rstds[row] = r, scales[row] = scale;
    }
    __syncthreads();
    for (int first = threadIdx.x * RUN<bf16>; first < columns; first += blockDim.x * RUN<bf16>) {
      float w[RUN<bf16>] = {}, chain[RUN<bf16>] = {};
      load_floats<ALIGNED>(w, weight, first, columns);
#pragma unroll 1
      for (int batch = partial; batch < count; batch += BATCH * PARTIALS) {
        BackwardRun<S, bf16, ALIGNED> runs[BATCH];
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
          store_stream<ALIGNED>(dinp + at(row), runs[i].d, first, columns);
        }
      }
      add_leaf<ALIGNED>(sums + (int64_t)blockIdx.x * columns, chain, leaf, first, columns);
    }
  }
}

// The same sums for rows that are too long for shared memory. Runs after rmsnorm_backward_input.
// One thread per column, one row of blocks per group.
template <class S>
__device__ __forceinline__ void weight_groups(float* sums, const bf16* dout, const S* inp,
                                              const float* rstd, int64_t rows, int columns) {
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

}  // namespace

#define FORWARD(S, T, NAME, SUFFIX, ALIGNED)                                                      \
  extern "C" __global__ void rmsnorm_forward_##NAME##SUFFIX(                                      \
      T* out, float* rstd, const S* inp, const float* weight, int64_t rows, int columns,          \
      float eps) {                                                                                \
    forward<S, T, ALIGNED, false>(out, rstd, nullptr, nullptr, inp, weight, rows, columns, eps);  \
  }                                                                                               \
  extern "C" __global__ void rmsnorm_forward_residual_##NAME##SUFFIX(                             \
      T* out, float* rstd, S* sum, const S* residual, const T* inp, const float* weight,          \
      int64_t rows, int columns, float eps) {                                                     \
    forward<S, T, ALIGNED, true>(out, rstd, sum, residual, inp, weight, rows, columns, eps);      \
  }                                                                                               \
  extern "C" __global__ void rmsnorm_backward_input_##NAME##SUFFIX(                               \
      S* dinp, const T* dout, const S* inp, const float* weight, const float* rstd, int64_t rows, \
      int columns) {                                                                              \
    backward_input<S, T, ALIGNED>(dinp, dout, inp, weight, rstd, rows, columns);                  \
  }

// `_any` accepts rows of any length and alignment. The others need whole, aligned runs of 16 bytes.
FORWARD(bf16, bf16, bf16, , true)
FORWARD(bf16, bf16, bf16, _any, false)
FORWARD(float, bf16, f32_bf16, , true)
FORWARD(float, bf16, f32_bf16, _any, false)

#define GROUPS(S, NAME, SUFFIX, ALIGNED)                                                          \
  extern "C" __global__ void rmsnorm_backward_groups_##NAME##SUFFIX(                              \
      S* dinp, float* sums, const bf16* dout, const S* inp, const float* weight,                  \
      const float* rstd, int64_t rows, int columns) {                                             \
    backward_groups<S, ALIGNED>(dinp, sums, dout, inp, weight, rstd, rows, columns);              \
  }
GROUPS(bf16, bf16, , true)
GROUPS(bf16, bf16, _any, false)
GROUPS(float, f32_bf16, , true)
GROUPS(float, f32_bf16, _any, false)

#define WEIGHT_GROUPS(S, NAME)                                                                    \
  extern "C" __global__ void rmsnorm_backward_weight_groups_##NAME(                               \
      float* sums, const bf16* dout, const S* inp, const float* rstd, int64_t rows,               \
      int columns) {                                                                              \
    weight_groups(sums, dout, inp, rstd, rows, columns);                                          \
  }
WEIGHT_GROUPS(bf16, bf16)
WEIGHT_GROUPS(float, f32_bf16)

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
