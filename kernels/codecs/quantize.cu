// The two passes of the `sign` and `int2` codecs. Definition: crates/kernels/src/ops/quantize.rs;
// launcher: crates/kernels/src/backend/cuda/quantize.rs. BITS is the size of a code: 1 or 2.

#include <stdint.h>

namespace {

constexpr int THREADS = 128, PARTIALS = 8;
constexpr float SMALLEST_NORMAL = 0x1p-126f;
template <int BITS> constexpr int GROUP = BITS == 1 ? 4096 : 64;

// One thread per partial sum. The first thread of a group then adds its partials in order.
template <int BITS>
__device__ __forceinline__ void group_sums(double* sums, const float* inp, int64_t count) {
  __shared__ double partials[THREADS];
  int64_t group = ((uint64_t)blockIdx.x * THREADS + threadIdx.x) / PARTIALS;
  int64_t first = group * GROUP<BITS> + threadIdx.x % PARTIALS;
  double sum = 0.0;
#pragma unroll 8
  for (int i = 0; i < GROUP<BITS>; i += PARTIALS) {
    float magnitude = fabsf(first + i < count ? inp[first + i] : 0.0f);
    double x = magnitude < SMALLEST_NORMAL ? 0.0f : magnitude;
    sum += BITS == 1 ? x : x * x;
  }
  partials[threadIdx.x] = sum;
  __syncthreads();
  if (threadIdx.x % PARTIALS != 0 || first >= count) return;
#pragma unroll
  for (int i = 1; i < PARTIALS; i++) sum += partials[threadIdx.x + i];
  sums[group] = sum;
}

// One thread per byte of codes.
template <int BITS>
__device__ __forceinline__ void pack(uint8_t* codes, float* values, const float* steps,
                                     uint64_t count) {
  constexpr int PER_BYTE = 8 / BITS;
  uint64_t byte = (uint64_t)blockIdx.x * blockDim.x + threadIdx.x, first = byte * PER_BYTE;
  if (first >= count) return;
  float step = steps[first / GROUP<BITS>], x[PER_BYTE];
#pragma unroll
  for (int i = 0; i < PER_BYTE; i++) x[i] = first + i < count ? values[first + i] : 0.0f;
  uint32_t packed = 0;
#pragma unroll
  for (int i = 0; i < PER_BYTE; i++) {
    bool is_negative = step > 0.0f && x[i] <= -SMALLEST_NORMAL;
    bool is_large = BITS == 2 && step > 0.0f && fabsf(x[i]) > 2.0f * step;
    float magnitude = is_large ? 3.0f * step : step;
    if (first + i < count) values[first + i] = x[i] - (is_negative ? -magnitude : magnitude);
    packed |= ((uint32_t)is_negative << (BITS - 1) | is_large) << (i * BITS);
  }
  codes[byte] = packed;
}

}  // namespace

#define QUANTIZE(BITS, NAME)                                                             \
  extern "C" __global__ void __launch_bounds__(THREADS)                                  \
      quantize_group_sums_##NAME(double* sums, const float* inp, int64_t count) {        \
    group_sums<BITS>(sums, inp, count);                                                  \
  }                                                                                      \
  extern "C" __global__ void quantize_pack_##NAME(uint8_t* codes, float* values,         \
                                                  const float* steps, uint64_t count) {  \
    pack<BITS>(codes, values, steps, count);                                             \
  }
QUANTIZE(1, sign)
QUANTIZE(2, int2)
