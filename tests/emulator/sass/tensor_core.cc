#include "tensor_core.h"

#include <algorithm>

namespace sass {
namespace {

constexpr int ROWS = MatmulTile::ROWS, K = MatmulTile::K;
constexpr int LOWEST_EXPONENT = -126;
constexpr uint32_t NOT_A_NUMBER = 0x7fffffff;
constexpr uint32_t INFINITE = 0x7f800000;
// With these exponents, a zero takes no part in the alignment, and an infinity or a NaN stands out
// even if it is multiplied by zero.
constexpr int ZERO_EXPONENT = -1000, NONFINITE_EXPONENT = 4000;

// Of the bits of an f32.
inline int exponent_of(uint32_t x) {
  const int field = x >> 23 & 0xff;
  const int exponent = x << 1 ? std::max(field - 127, LOWEST_EXPONENT) : ZERO_EXPONENT;
  return field == 0xff ? NONFINITE_EXPONENT : exponent;
}

// With 23 fraction bits.
inline uint32_t significand_of(uint32_t x) {
  return (x & 0x7fffff) | (x & INFINITE ? 0x800000 : 0);
}

// A term, truncated to the unit of the largest one. `sign` is 0 or -1.
inline int32_t align(uint32_t significand, int shift, int32_t sign) {
  return ((significand >> std::min(shift, 31)) ^ sign) - sign;
}

// The bf16 numbers of all rows for one k, unpacked so that loops over rows are vectorized.
struct Factors {
  int32_t exponent[ROWS], sign[ROWS];
  // With 7 fraction bits.
  uint32_t significand[ROWS];
};

// sum * 2^unit as binary32, truncated. A zero is always +0.
inline uint32_t to_f32(int64_t sum, int unit) {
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
  if (significand < 0x800000u) return sign | significand;
  return sign | uint32_t(exponent + 127) << 23 | (significand & 0x7fffff);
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

// The largest magnitude among bf16 numbers, as the bits of an f32.
inline uint32_t largest_bits(const uint16_t* x, int count) {
  uint16_t largest = 0;
  for (int i = 0; i < count; i++) largest = std::max<uint16_t>(largest, x[i] & 0x7fff);
  return uint32_t(largest) << 16;
}

// Adds the group of products that starts at `first` to one column of sums.
void add_group(MatmulTile& tile, const Factors (&a)[K], int column, int first, TensorCore core) {
  uint32_t* sums = tile.sums[column];
  const uint16_t* b = tile.b[column];
  int32_t largest[ROWS], addends[ROWS];
  for (int r = 0; r < ROWS; r++) largest[r] = std::max(exponent_of(sums[r]), core.lowest_alignment);
  for (int k = first; k < first + core.group; k++) {
    const int exponent = exponent_of(uint32_t(b[k]) << 16);
    for (int r = 0; r < ROWS; r++) largest[r] = std::max(largest[r], a[k].exponent[r] + exponent);
  }
  // Each of at most 16 products is below 2^27.
  int32_t products[ROWS] = {};
  for (int k = first; k < first + core.group; k++) {
    if (b[k] == 0) continue;
    const uint32_t x = uint32_t(b[k]) << 16;
    const uint32_t significand = significand_of(x) >> 16 << (core.fraction_bits - 14);
    const int32_t exponent = exponent_of(x), sign = int32_t(x) >> 31;
    for (int r = 0; r < ROWS; r++) {
      const int shift = largest[r] - (a[k].exponent[r] + exponent);
      products[r] += align(a[k].significand[r] * significand, shift, a[k].sign[r] ^ sign);
    }
  }
  for (int r = 0; r < ROWS; r++) {
    const uint32_t significand = significand_of(sums[r]) << 8 >> (31 - core.fraction_bits);
    addends[r] = align(significand, largest[r] - exponent_of(sums[r]), int32_t(sums[r]) >> 31);
  }
  for (int r = 0; r < ROWS; r++) {
    if (largest[r] >= NONFINITE_EXPONENT + ZERO_EXPONENT) {
      sums[r] = nonfinite_sum(sums[r], tile.a[r] + first, b + first, core);
    } else {
      sums[r] = to_f32(int64_t(products[r]) + addends[r], largest[r] - core.fraction_bits);
    }
  }
}

}  // namespace

void accumulate(MatmulTile& tile, TensorCore core) {
  Factors a[K];
  for (int k = 0; k < K; k++) {
    uint32_t x[ROWS];
    for (int r = 0; r < ROWS; r++) x[r] = uint32_t(tile.a[r][k]) << 16;
    for (int r = 0; r < ROWS; r++) {
      a[k].exponent[r] = exponent_of(x[r]);
      a[k].sign[r] = int32_t(x[r]) >> 31;
      a[k].significand[r] = significand_of(x[r]) >> 16;
    }
  }
  const uint32_t largest_a = largest_bits(reinterpret_cast<uint16_t*>(tile.a), ROWS * K);
  for (int column = 0; column < tile.columns; column++) {
    // Most of a small model's tiles are padding, where +0 stays +0.
    const uint32_t largest_b = largest_bits(tile.b[column], K), *sums = tile.sums[column];
    const bool adds_zero = !(largest_a && largest_b) && (largest_a | largest_b) < INFINITE;
    if (adds_zero && std::count(sums, sums + ROWS, 0u) == ROWS) continue;
    for (int first = 0; first < K; first += core.group) add_group(tile, a, column, first, core);
  }
}

}  // namespace sass
