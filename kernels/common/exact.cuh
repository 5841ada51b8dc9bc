// The defined arithmetic in device code: docs/internals/arithmetic.md, sections 1 to 3 and 16.
//
// Compiled without contraction (--fmad=false), flushing or fast division. So + - * / and sqrtf
// round to nearest even, and there is an FMA only where the code says `fmaf`.

#pragma once

#include <cuda_bf16.h>
#include <stdint.h>

using bf16 = __nv_bfloat16;

// Rounds to nearest even and keeps subnormal numbers.
__device__ __forceinline__ bf16 to_bf16(float x) { return __float2bfloat16_rn(x); }
__device__ __forceinline__ float widen(bf16 x) { return __bfloat162float(x); }
__device__ __forceinline__ float widen(float x) { return x; }
__device__ __forceinline__ bf16 bf16_zero() { return __ushort_as_bfloat16(0); }

// `x` as an element of a tensor of T.
template <class T> __device__ __forceinline__ T round_to(float x);
template <> __device__ __forceinline__ float round_to<float>(float x) { return x; }
template <> __device__ __forceinline__ bf16 round_to<bf16>(float x) { return to_bf16(x); }

// Two bf16 values in a register, `low` in its lower half.
__device__ __forceinline__ uint32_t pack(float low, float high) {
  __nv_bfloat162 pair = __floats2bfloat162_rn(low, high);
  return reinterpret_cast<uint32_t&>(pair);
}

// `condition ? a : b`. The compiler would branch around an expensive `a` or `b`, and then the
// computations of neighbouring elements cannot overlap.
__device__ __forceinline__ float select(bool condition, float a, float b) {
  float result;
  asm("{ .reg .pred p; setp.ne.u32 p, %3, 0; selp.f32 %0, %1, %2, p; }"
      : "=f"(result)
      : "f"(a), "f"(b), "r"((uint32_t)condition));
  return result;
}

// The max of docs/internals/arithmetic.md, section 1.
__device__ __forceinline__ float larger(float a, float b) { return a > b ? a : b; }

// exp of section 3, for x <= 88 or NaN.
__device__ __forceinline__ float exact_exp_no_overflow(float x) {
  const float shift = 12582912.0f;  // 1.5 * 2^23
  float s = fmaf(1.44269504088896341f, x, shift), n = s - shift;
  float r = fmaf(n, -0.693359375f, x);
  r = fmaf(n, 2.12194440e-4f, r);
  float p = 1.9875691500e-4f;
  p = fmaf(p, r, 1.3981999507e-3f);
  p = fmaf(p, r, 8.3334519073e-3f);
  p = fmaf(p, r, 4.1665795894e-2f);
  p = fmaf(p, r, 1.6666665459e-1f);
  p = fmaf(p, r, 5.0000001201e-1f);
  // Unsigned, because for x out of range it can have any value; then it is not used.
  uint32_t exponent = __float_as_uint(s) - __float_as_uint(shift) + 127;
  float power = __uint_as_float(exponent << 23);
  // The result is a normal number, so fma(q, 2^n, 2^n) rounds exactly as (q + 1) * 2^n does.
  return select(x < -87.0f, 0.0f, fmaf(fmaf(p, r * r, r), power, power));
}

// exp of section 3.
__device__ __forceinline__ float exact_exp(float x) {
  return select(x > 88.0f, __int_as_float(0x7f800000), exact_exp_no_overflow(x));
}

// log of section 3, for positive normal x. Infinity and NaN are returned unchanged.
__device__ __forceinline__ float exact_log(float x) {
  if (!(x < __int_as_float(0x7f800000))) return x;
  int bits = __float_as_int(x);
  // The exponent e for which 1 + m is in [sqrt(1/2), sqrt(2)).
  int e = (bits - 0x3f3504f3) >> 23;
  float m = __int_as_float(bits - e * (1 << 23)) - 1.0f, exponent = (float)e;
  float z = m * m, p = 7.0376836292e-2f;
  p = fmaf(p, m, -1.1514610310e-1f);
  p = fmaf(p, m, 1.1676998740e-1f);
  p = fmaf(p, m, -1.2420140846e-1f);
  p = fmaf(p, m, 1.4249322787e-1f);
  p = fmaf(p, m, -1.6668057665e-1f);
  p = fmaf(p, m, 2.0000714765e-1f);
  p = fmaf(p, m, -2.4999993993e-1f);
  p = fmaf(p, m, 3.3333331174e-1f);
  float y = (p * m) * z;
  y = fmaf(exponent, -2.12194440e-4f, y);
  y = fmaf(z, -0.5f, y);
  return fmaf(exponent, 0.693359375f, m + y);
}

// exp2 of section 16.7.
__device__ __forceinline__ float exact_exp2(float x) {
  const float shift = 12582912.0f;
  x = larger(-125.0f, x);
  float s = x + shift, n = s - shift, f = x - n;
  float p = 9.582852944731712e-3f;
  p = fmaf(p, f, 5.5906426161527634e-2f);
  p = fmaf(p, f, 2.4024099111557007e-1f);
  p = fmaf(p, f, 6.931241750717163e-1f);
  p = fmaf(p, f, 1.0f);
  // Multiplies instead of adding exponents, so that NaN stays NaN.
  uint32_t exponent = __float_as_uint(s) - __float_as_uint(shift) + 127;
  return p * __uint_as_float(exponent << 23);
}

constexpr float LOG2_E = 1.44269504088896341f;
