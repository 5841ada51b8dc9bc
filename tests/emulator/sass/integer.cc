// Moves, integer arithmetic and logic. Each comment gives the operands, [optional] ones too.
#include "machine.h"

namespace sass {
namespace {

Words read_integer(const Warp& warp, const Operand& operand) {
  const Words x = warp.read(operand);
  const uint32_t flip = operand.is_negated || operand.is_inverted ? ~0u : 0;
  const uint32_t one = operand.is_negated;
  return per_lane([&](int l) { return (x[l] ^ flip) + one; });
}

// A term of a sum with a carry. The adder negates with ~x + 1, which carries if x is 0.
Pairs read_addend(const Warp& warp, const Operand& operand) {
  const Words x = warp.read(operand);
  const uint32_t flip = operand.is_negated || operand.is_inverted ? ~0u : 0;
  const uint64_t one = operand.is_negated;
  return per_lane<uint64_t>([&](int l) { return (x[l] ^ flip) + one; });
}

Pairs read_integer_pair(const Warp& warp, const Operand& operand) {
  if (operand.is_negated || operand.is_inverted) fail("unknown sign of a 64-bit operand");
  return warp.read_pair(operand);
}

// With .X, operand `index` is a carry from an earlier instruction.
Words read_carry(const Warp& warp, const Instruction& in, int index) {
  const Mask carry = in.has(Mod::X) ? warp.read_predicate(in[index]) : 0;
  return per_lane([&](int l) { return bit(carry, l); });
}

Words choose(Mask condition, const Words& a, const Words& b) {
  return per_lane([&](int l) { return b[l] ^ ((a[l] ^ b[l]) & -bit(condition, l)); });
}

Mask is_less(const Instruction& in, const Words& a, const Words& b) {
  const uint32_t bias = in.has(Mod::U32) ? 0 : 1u << 31;
  return lanes_where([&](int l) { return a[l] + bias < b[l] + bias; });
}

// d, a
void move_word(Warp& warp, const Instruction& in) {
  warp.write(in[0], warp.read(in[1]));
  if (in.has(Mod::_64)) warp.write(in[0], warp.read(in[1], 1), 1);
}

// d, a
void move_pair(Warp& warp, const Instruction& in) { warp.write_pair(in[0], warp.read_pair(in[1])); }

// d, a, b, p
void select_word(Warp& warp, const Instruction& in) {
  warp.write(in[0], choose(warp.read_predicate(in[3]), warp.read(in[1]), warp.read(in[2])));
}

// d, a, b
void add2(Warp& warp, const Instruction& in) {
  const Words a = read_integer(warp, in[1]), b = read_integer(warp, in[2]);
  warp.write(in[0], per_lane([&](int l) { return a[l] + b[l]; }));
}

// d, [carry out, [second carry out]], a, b, c, [two carries in]
void add3(Warp& warp, const Instruction& in) {
  const int carries = in.is_predicate(1) + in.is_predicate(2);
  const int i = 1 + carries;
  const Pairs a = read_addend(warp, in[i]), b = read_addend(warp, in[i + 1]);
  const Pairs c = read_addend(warp, in[i + 2]);
  const Words x = read_carry(warp, in, i + 3), y = read_carry(warp, in, i + 4);
  const Pairs sum = per_lane<uint64_t>([&](int l) { return a[l] + b[l] + c[l] + (x[l] + y[l]); });
  warp.write(in[0], per_lane([&](int l) { return sum[l]; }));
  for (int n = 1; n <= carries; n++) {
    warp.write_predicate(in[n], lanes_where([&](int l) { return int(sum[l] >> 32) >= n; }));
  }
}

// d, a, b, c
void add3_pairs(Warp& warp, const Instruction& in) {
  const Pairs a = read_integer_pair(warp, in[1]), b = read_integer_pair(warp, in[2]);
  const Pairs c = read_integer_pair(warp, in[3]);
  warp.write_pair(in[0], per_lane<uint64_t>([&](int l) { return a[l] + b[l] + c[l]; }));
}

// d, [carry out], a, b, c, [carry in]. With .WIDE or .HI, c and the sum have 64 bits.
void multiply_add(Warp& warp, const Instruction& in) {
  const int i = 1 + in.is_predicate(1);
  const Words a = read_integer(warp, in[i]), b = read_integer(warp, in[i + 1]);
  const Words carry = read_carry(warp, in, i + 3);
  if (!in.has(Mod::WIDE) && !in.has(Mod::HI)) {
    const Words c = read_integer(warp, in[i + 2]);
    return warp.write(in[0], per_lane([&](int l) { return a[l] * b[l] + c[l] + carry[l]; }));
  }
  const auto as_unsigned = [&](int l) { return uint64_t(a[l]) * b[l] + carry[l]; };
  const auto as_signed = [&](int l) { return int64_t(int32_t(a[l])) * int32_t(b[l]) + carry[l]; };
  const Pairs product =
      in.has(Mod::U32) ? per_lane<uint64_t>(as_unsigned) : per_lane<uint64_t>(as_signed);
  const Pairs c = read_integer_pair(warp, in[i + 2]);
  const Pairs sum = per_lane<uint64_t>([&](int l) { return product[l] + c[l]; });
  if (in.has(Mod::HI)) {
    warp.write(in[0], per_lane([&](int l) { return sum[l] >> 32; }));
  } else {
    warp.write_pair(in[0], sum);
  }
  if (i > 1) warp.write_predicate(in[1], lanes_where([&](int l) { return sum[l] < c[l]; }));
}

// d, [carry out], a, b, [upper half of a], shift, [carry in]: b plus one half of a << shift.
void shift_add(Warp& warp, const Instruction& in) {
  const int i = 1 + in.is_predicate(1);
  const bool has_upper = in.has(Mod::HI) && !in.has(Mod::SX32);
  const Words low = warp.read(in[i]);
  const Words high =
      has_upper ? warp.read(in[i + 2]) : per_lane([&](int l) { return int32_t(low[l]) >> 31; });
  const int shift = in[i + 2 + has_upper].value, half = in.has(Mod::HI) ? 32 : 0;
  // The sign of a applies after the shift.
  const uint32_t flip = in[i].is_negated || in[i].is_inverted ? ~0u : 0, one = in[i].is_negated;
  const Pairs b = read_addend(warp, in[i + 1]);
  const Words carry = read_carry(warp, in, i + 3 + has_upper);
  const Pairs sum = per_lane<uint64_t>([&](int l) {
    const uint32_t shifted = (uint64_t(high[l]) << 32 | low[l]) << shift >> half;
    return b[l] + (shifted ^ flip) + (one + carry[l]);
  });
  warp.write(in[0], per_lane([&](int l) { return sum[l]; }));
  if (i > 1) warp.write_predicate(in[1], lanes_where([&](int l) { return int(sum[l] >> 32) > 0; }));
}

// d, low, shift, high: one half of the shifted pair. The shift is clamped, or wraps with .W.
void funnel_shift(Warp& warp, const Instruction& in) {
  const Words low = warp.read(in[1]), amount = warp.read(in[2]), high = warp.read(in[3]);
  const uint32_t width = in.has(Mod::U64) || in.has(Mod::S64) ? 64 : 32;
  const uint32_t wrap = in.has(Mod::W) ? width - 1 : ~0u;
  const uint64_t is_signed = in.has(Mod::S32) || in.has(Mod::S64);
  const uint64_t is_left = in.has(Mod::L) ? ~0ull : 0;
  const int half = in.has(Mod::HI) ? 32 : 0;
  warp.write(in[0], per_lane([&](int l) {
    const uint64_t x = uint64_t(high[l]) << 32 | low[l], sign = -(x >> 63 & is_signed);
    // In two steps, because C++ cannot shift by 64.
    const uint64_t shift = std::min(amount[l] & wrap, width), step = shift / 2;
    const uint64_t left = x << step << (shift - step);
    const uint64_t right = ((x ^ sign) >> step >> (shift - step)) ^ sign;
    return ((left & is_left) | (right & ~is_left)) >> half;
  }));
}

// Bit 4a + 2b + c of the truth table, at each bit position.
inline uint32_t look_up(uint32_t table, uint32_t a, uint32_t b, uint32_t c) {
  const auto by_c = [&](int row) { return (c & -bit(table, row + 1)) | (~c & -bit(table, row)); };
  const auto by_b = [&](int row) { return (b & by_c(row + 2)) | (~b & by_c(row)); };
  return (a & by_b(4)) | (~a & by_b(0));
}

// [d is not zero or p], d, a, b, c, truth table, p
void logic(Warp& warp, const Instruction& in) {
  const int i = in.is_predicate(0);
  const Words a = read_integer(warp, in[i + 1]), b = read_integer(warp, in[i + 2]);
  const Words c = read_integer(warp, in[i + 3]);
  const uint32_t table = in[i + 4].value;
  const Words result = per_lane([&](int l) { return look_up(table, a[l], b[l], c[l]); });
  warp.write(in[i], result);
  if (i == 0) return;
  const Mask is_set = lanes_where([&](int l) { return result[l] != 0; });
  warp.write_predicate(in[0], is_set | warp.read_predicate(in[6]));
}

// p, q, a, b, c, truth table of p, truth table of q
void predicate_logic(Warp& warp, const Instruction& in) {
  const Mask a = warp.read_predicate(in[2]), b = warp.read_predicate(in[3]);
  const Mask c = warp.read_predicate(in[4]);
  warp.write_predicate(in[0], look_up(in[5].value, a, b, c));
  warp.write_predicate(in[1], look_up(in[6].value, a, b, c));
}

// p, q, a, b, r, [with .EX, the result for the lower halves of 64-bit numbers]
void compare_integers(Warp& warp, const Instruction& in) {
  const Words a = warp.read(in[2]), b = warp.read(in[3]);
  const Mask less = is_less(in, a, b), greater = is_less(in, b, a), equal = ~(less | greater);
  Mask result = 0;
  if (in.has(Mod::LT) || in.has(Mod::LE) || in.has(Mod::NE)) result |= less;
  if (in.has(Mod::GT) || in.has(Mod::GE) || in.has(Mod::NE)) result |= greater;
  if (in.has(Mod::EX)) {
    result |= equal & warp.read_predicate(in[5]);
  } else if (in.has(Mod::EQ) || in.has(Mod::LE) || in.has(Mod::GE)) {
    result |= equal;
  }
  warp.write_comparison(in, result);
}

// d, a, b, [c], p: the minimum if p, else the maximum.
void min_max(Warp& warp, const Instruction& in) {
  const Mask is_minimum = warp.read_predicate(in.operands.back());
  Words result = warp.read(in[1]);
  for (size_t i = 2; i + 1 < in.operands.size(); i++) {
    const Words next = warp.read(in[i]);
    result = choose(is_less(in, result, next) ^ is_minimum, next, result);
  }
  warp.write(in[0], result);
}

// d, a, b, c, p: the same of a + b and c.
void add_min_max(Warp& warp, const Instruction& in) {
  const Words a = read_integer(warp, in[1]), b = read_integer(warp, in[2]);
  const Words sum = per_lane([&](int l) { return a[l] + b[l]; }), c = read_integer(warp, in[3]);
  warp.write(in[0], choose(is_less(in, sum, c) ^ warp.read_predicate(in[4]), c, sum));
}

// d, a
void absolute_value(Warp& warp, const Instruction& in) {
  const Words a = warp.read(in[1]);
  warp.write(in[0], per_lane([&](int l) { return a[l] >> 31 ? -a[l] : a[l]; }));
}

// d, a, how many of its low bits to extend
void extend_bits(Warp& warp, const Instruction& in) {
  const Words a = warp.read(in[1]), bits = warp.read(in[2]);
  warp.write(in[0], per_lane([&](int l) -> uint32_t {
    if (bits[l] < 1 || bits[l] > 32) fail("only 1 to 32 bits can be extended");
    const int shift = 32 - bits[l];
    return in.has(Mod::U32) ? a[l] << shift >> shift : int32_t(a[l] << shift) >> shift;
  }));
}

// d, a
void count_ones(Warp& warp, const Instruction& in) {
  const Words a = read_integer(warp, in[1]);
  warp.write(in[0], per_lane([&](int l) { return __builtin_popcount(a[l]); }));
}

// d, a, selector, b: each nibble picks a byte of b:a, or with its top bit that byte's sign.
void permute_bytes(Warp& warp, const Instruction& in) {
  const Words a = warp.read(in[1]), selector = warp.read(in[2]), b = warp.read(in[3]);
  Words result{};
  for (int i = 0; i < 4; i++) {
    for (int l = 0; l < WARP_SIZE; l++) {
      const uint32_t nibble = selector[l] >> 4 * i, low = a[l], high = b[l];
      const uint32_t byte = (nibble & 4 ? high : low) >> 8 * (nibble & 3) & 0xff;
      result[l] |= (nibble & 8 ? (byte >> 7) * 0xff : byte) << 8 * i;
    }
  }
  warp.write(in[0], result);
}

// d, PR, a, mask: a, with the masked bits replaced by the predicates.
void predicates_to_register(Warp& warp, const Instruction& in) {
  Words result = warp.read(in[2]);
  for (int p = 0; p < PT; p++) {
    if (!bit(in[3].value, p)) continue;
    const Mask values = warp.predicates[p];
    result = per_lane([&](int l) { return (result[l] & ~(1u << p)) | bit(values, l) << p; });
  }
  warp.write(in[0], result);
}

}  // namespace

const Opcodes& INTEGER_OPCODES = *new Opcodes{
    {"MOV", move_word},
    {"R2UR", move_word},
    {"LDC", move_word, "64"},
    {"CS2R", move_pair},
    {"SEL", select_word},
    {"VIADD", add2},
    {"IADD3", add3, "X"},
    {"IADD3.64", add3_pairs},
    {"IMAD", multiply_add, "WIDE HI X U32 MOV SHL IADD"},
    {"LEA", shift_add, "HI X SX32"},
    {"SHF", funnel_shift, "L R W HI U32 S32 U64 S64"},
    {"LOP3.LUT", logic},
    {"PLOP3.LUT", predicate_logic},
    {"ISETP", compare_integers, "LT LE EQ NE GE GT U32 AND OR XOR EX"},
    {"IMNMX", min_max, "U32"},
    {"VIMNMX", min_max, "U32"},
    {"VIMNMX3", min_max, "U32"},
    {"VIADDMNMX", add_min_max, "U32"},
    {"SGXT", extend_bits, "U32"},
    {"IABS", absolute_value},
    {"POPC", count_ones},
    {"PRMT", permute_bytes},
    {"P2R", predicates_to_register},
};

}  // namespace sass
