// The exact sum of a tensor core: docs/reference/arithmetic.md 16.2, after MMA-Sim
// (arXiv:2511.10909), Khattak and Mikaitis (arXiv:2512.07004) and Hawkeye (arXiv:2603.20421). It
// uses integers only.
#include <algorithm>

#include "scheduler.h"

namespace cuda_cpu {

TensorCore tensor_core = HOPPER;

namespace {

constexpr int LOWEST_EXPONENT = -126;
constexpr uint32_t NOT_A_NUMBER = 0x7fffffff;
constexpr uint32_t INFINITE = 0x7f800000;

// A term: significand * 2^(exponent - 23), with a sign.
struct Term {
  uint32_t significand;
  int exponent;
  bool negative;
};

// The product of two significands has 14 fraction bits.
Term product(uint16_t a, uint16_t b) {
  const int ea = a >> 7 & 0xff, eb = b >> 7 & 0xff;
  const uint32_t sa = (a & 0x7f) | (ea ? 0x80 : 0), sb = (b & 0x7f) | (eb ? 0x80 : 0);
  const int exponent = (ea ? ea - 127 : LOWEST_EXPONENT) + (eb ? eb - 127 : LOWEST_EXPONENT);
  return {sa * sb << (23 - 14), exponent, bool((a ^ b) & 0x8000)};
}

Term addend(uint32_t c) {
  const int e = c >> 23 & 0xff;
  return {(c & 0x7fffff) | (e ? 0x800000u : 0), e ? e - 127 : LOWEST_EXPONENT, bool(c >> 31)};
}

// The term in units of 2^(largest - fraction_bits), truncated. Only a zero has a larger exponent
// than `largest`, and there are at most 25 fraction bits, so the result is below 2^27.
int64_t cut(const Term& term, int largest, int fraction_bits) {
  const int shift = std::clamp(23 + largest - term.exponent, 0, 63);
  const int64_t size = int64_t(term.significand) << fraction_bits >> shift;
  // Signs are random, so a branch would be mispredicted half of the time.
  return size * (1 - 2 * term.negative);
}

// sum * 2^unit as binary32, truncated. A zero is always +0.
uint32_t to_f32(int64_t sum, int unit) {
  if (sum == 0) return 0;
  const uint32_t sign = sum < 0 ? 0x80000000u : 0;
  const uint64_t size = sum < 0 ? -sum : sum;
  int exponent = 63 - __builtin_clzll(size) + unit;
  if (exponent > 127) return sign | INFINITE;
  if (exponent < LOWEST_EXPONENT) exponent = LOWEST_EXPONENT;
  const int shift = exponent - 23 - unit;
  const uint32_t significand =
      uint32_t(shift >= 0 ? (shift < 64 ? size >> shift : 0) : size << -shift);
  if (significand == 0) return 0;
  // A subnormal number has no hidden bit: its significand is below 2^23, and its exponent field is
  // 0.
  return sign | (significand < 0x800000u ? significand
                                         : (uint32_t(exponent + 127) << 23 | (significand & 0x7fffff)));
}

bool is_nan(uint32_t x, uint32_t infinite) { return (x & 0x7fffffff) > infinite; }
bool is_infinite(uint32_t x, uint32_t infinite) { return (x & 0x7fffffff) == infinite; }

// The sum of a group that has an infinity or a NaN.
uint32_t nonfinite_sum(uint32_t c, const uint16_t* a, const uint16_t* b, TensorCore core) {
  bool nan = is_nan(c, INFINITE), plus = false, minus = false;
  if (is_infinite(c, INFINITE)) (c >> 31 ? minus : plus) = true;
  for (int k = 0; k < core.group; k++) {
    const uint32_t wide_a = uint32_t(a[k]) << 16, wide_b = uint32_t(b[k]) << 16;
    const bool infinite = is_infinite(wide_a, INFINITE) || is_infinite(wide_b, INFINITE);
    const bool zero = !(a[k] & 0x7fff) || !(b[k] & 0x7fff);
    nan |= is_nan(wide_a, INFINITE) || is_nan(wide_b, INFINITE) || (infinite && zero);
    if (infinite) ((a[k] ^ b[k]) & 0x8000 ? minus : plus) = true;
  }
  if (nan || (plus && minus)) return NOT_A_NUMBER;
  return minus ? 0x80000000u | INFINITE : INFINITE;
}

uint32_t sum_of_group(uint32_t c, const uint16_t* a, const uint16_t* b, TensorCore core) {
  Term terms[17];
  // Zeros take no part in the alignment.
  auto exponent = [&](const Term& t) { return t.significand ? t.exponent : core.lowest_alignment; };
  int largest = exponent(terms[core.group] = addend(c));
  uint32_t magnitude = c & INFINITE;
  for (int k = 0; k < core.group; k++) {
    terms[k] = product(a[k], b[k]);
    largest = std::max(largest, exponent(terms[k]));
    magnitude = std::max(magnitude, std::max(a[k] & 0x7f80u, b[k] & 0x7f80u) << 16);
  }
  if (magnitude == INFINITE) return nonfinite_sum(c, a, b, core);
  int64_t sum = 0;
  for (int k = 0; k <= core.group; k++) sum += cut(terms[k], largest, core.fraction_bits);
  return to_f32(sum, largest - core.fraction_bits);
}

}  // namespace

float tensor_core_sum(TensorCore core, float c, const uint16_t* a, const uint16_t* b) {
  uint32_t bits = from_bits<uint32_t>(to_bits(c));
  for (int k = 0; k < 16; k += core.group) bits = sum_of_group(bits, a + k, b + k, core);
  return from_bits<float>(bits);
}

}  // namespace cuda_cpu
