// Scaling, scaled addition and strided copies. Definition: crates/kernels/src/ops/blas.rs;
// launcher: crates/kernels/src/backend/cuda/blas.rs.
//
// A block handles PER_THREAD * blockDim.x consecutive elements, interleaved among its threads. All
// loads of a thread come before its stores, so that they are in flight together.

#include <stdint.h>

namespace {

constexpr int PER_THREAD = 4;

// The i-th element of this thread, in block number `block`.
__device__ __forceinline__ int64_t element(uint32_t block, int i) {
  return ((int64_t)block * PER_THREAD + i) * blockDim.x + threadIdx.x;
}

// Elements from `count` on are zeros.
template <class T>
__device__ __forceinline__ void load(T (&x)[PER_THREAD], const T* from, uint32_t block,
                                     int64_t count) {
#pragma unroll
  for (int i = 0; i < PER_THREAD; i++) {
    x[i] = element(block, i) < count ? from[element(block, i)] : T(0);
  }
}

template <class T>
__device__ __forceinline__ void store(T* to, const T (&x)[PER_THREAD], uint32_t block,
                                      int64_t count) {
#pragma unroll
  for (int i = 0; i < PER_THREAD; i++) {
    if (element(block, i) < count) to[element(block, i)] = x[i];
  }
}

// The grid has the rows along x, and the parts of a row along y.
template <class T>
__device__ __forceinline__ void copy_strided(T* out, const T* inp, int64_t out_stride,
                                             int64_t inp_stride, int64_t columns) {
  T x[PER_THREAD];
  load(x, inp + blockIdx.x * inp_stride, blockIdx.y, columns);
  store(out + blockIdx.x * out_stride, x, blockIdx.y, columns);
}

}  // namespace

extern "C" __global__ void blas_scale(float* out, float factor, int64_t count) {
  float x[PER_THREAD];
  load(x, out, blockIdx.x, count);
#pragma unroll
  for (int i = 0; i < PER_THREAD; i++) x[i] = x[i] * factor;
  store(out, x, blockIdx.x, count);
}

extern "C" __global__ void blas_add_scaled(float* out, const float* inp, float factor,
                                           int64_t count) {
  float x[PER_THREAD], y[PER_THREAD];
  load(x, out, blockIdx.x, count);
  load(y, inp, blockIdx.x, count);
#pragma unroll
  for (int i = 0; i < PER_THREAD; i++) x[i] = x[i] + factor * y[i];
  store(out, x, blockIdx.x, count);
}

extern "C" __global__ void blas_copy_strided_16(uint16_t* out, const uint16_t* inp,
                                                int64_t out_stride, int64_t inp_stride,
                                                int64_t columns) {
  copy_strided(out, inp, out_stride, inp_stride, columns);
}

extern "C" __global__ void blas_copy_strided_32(uint32_t* out, const uint32_t* inp,
                                                int64_t out_stride, int64_t inp_stride,
                                                int64_t columns) {
  copy_strided(out, inp, out_stride, inp_stride, columns);
}
