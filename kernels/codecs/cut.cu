// Rounds rows to 8-bit integers in groups, in place; f32 and bf16 (docs/internals/arithmetic.md,
// section 20). Launcher: crates/kernels/src/backend/cuda/cut.rs. One thread per group.

#include "common/exact.cuh"

namespace {

constexpr int GROUP = 32;

template <class T>
__device__ __forceinline__ void round_group(T* x, int64_t groups, int width) {
  int64_t group = (int64_t)blockIdx.x * blockDim.x + threadIdx.x;
  if (group >= groups) return;
  int per_row = (width + GROUP - 1) / GROUP, first = group % per_row * GROUP;
  int count = width - first < GROUP ? width - first : GROUP, index = 0;
  x += group / per_row * width + first;
  // As integers, magnitudes have the same order, with NaN above infinity.
  uint32_t most = 0, second = 0;
  for (int i = 0; i < count; i++) {
    uint32_t bits = __float_as_uint(widen(x[i])) & 0x7fffffff;
    if (bits > most) {
      second = most, most = bits, index = i;
    } else if (bits > second) {
      second = bits;
    }
  }
  float largest = widen(to_bf16(widen(x[index]))), scale = widen(to_bf16(__uint_as_float(second)));
  float factor = scale < 0x1p-100f ? 0.0f : 127.0f / scale;
  bool is_finite = fabsf(largest) < __int_as_float(0x7f800000);
  const float shift = 12582912.0f;  // 1.5 * 2^23
  for (int i = 0; i < count; i++) {
    float code = (widen(x[i]) * factor + shift) - shift;
    float rounded = i == index ? largest + 0.0f : code / 127.0f * scale;
    x[i] = round_to<T>(is_finite ? rounded : __int_as_float(0x7fff0000));
  }
}

}  // namespace

extern "C" __global__ void cut_round_f32(float* x, int64_t groups, int width) {
  round_group(x, groups, width);
}

extern "C" __global__ void cut_round_bf16(bf16* x, int64_t groups, int width) {
  round_group(x, groups, width);
}
