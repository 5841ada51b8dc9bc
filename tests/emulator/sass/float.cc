// Floating-point arithmetic and conversions. Each comment gives the operands.
#include <algorithm>
#include <cfenv>
#include <cmath>
#include <functional>

#include "machine.h"

namespace sass {
namespace {

using Floats = PerLane<float>;
constexpr uint32_t SIGN = 0x80000000, EXPONENT = 0x7f800000, CANONICAL_NAN = 0x7fffffff;

Words flush_subnormals(const Words& x) {
  return per_lane([&](int l) { return x[l] & (x[l] & EXPONENT ? ~0u : SIGN); });
}

Floats read_float(const Warp& warp, const Instruction& in, int index) {
  Words x = warp.read(in[index]);
  if (in.has(Mod::FTZ)) x = flush_subnormals(x);
  const uint32_t keep = in[index].is_absolute ? ~SIGN : ~0u, flip = in[index].is_negated ? SIGN : 0;
  return per_lane<float>([&](int l) { return bit_cast<float>((x[l] & keep) ^ flip); });
}

// Not inlined, so that the compiler cannot move arithmetic across a change of the rounding mode.
template <class F> [[gnu::noipa]] Words compute_floats(F value_of) {
  return per_lane([&](int l) {
    const uint32_t x = bit_cast<uint32_t>(float(value_of(l)));
    return (x & ~SIGN) > EXPONENT ? CANONICAL_NAN : x;
  });
}

// Computes the destination in the instruction's rounding mode.
template <class F> void write_float(Warp& warp, const Instruction& in, F value_of) {
  int mode = FE_TONEAREST;
  if (in.has(Mod::RM)) mode = FE_DOWNWARD;
  if (in.has(Mod::RP)) mode = FE_UPWARD;
  if (in.has(Mod::RZ)) mode = FE_TOWARDZERO;
  if (mode != FE_TONEAREST) fesetround(mode);
  Words result = compute_floats(value_of);
  if (mode != FE_TONEAREST) fesetround(FE_TONEAREST);
  if (in.has(Mod::FTZ)) result = flush_subnormals(result);
  warp.write(in[0], result);
}

// d, a, b
void add_floats(Warp& warp, const Instruction& in) {
  const Floats a = read_float(warp, in, 1), b = read_float(warp, in, 2);
  write_float(warp, in, [&](int l) { return a[l] + b[l]; });
}

// d, a, b
void multiply_floats(Warp& warp, const Instruction& in) {
  const Floats a = read_float(warp, in, 1), b = read_float(warp, in, 2);
  write_float(warp, in, [&](int l) { return a[l] * b[l]; });
}

// d, a, b, c
void fused_multiply_add(Warp& warp, const Instruction& in) {
  const Floats a = read_float(warp, in, 1), b = read_float(warp, in, 2);
  const Floats c = read_float(warp, in, 3);
  write_float(warp, in, [&](int l) { return fmaf(a[l], b[l], c[l]); });
}

// Ignores a NaN, and takes -0 to be less than +0.
float extreme(float a, float b, bool is_minimum) {
  if (std::isnan(a)) return b;
  if (std::isnan(b)) return a;
  const bool is_less = a < b || (a == b && std::signbit(a));
  return is_less == is_minimum ? a : b;
}

// d, a, b, p: the minimum if p, else the maximum. With .NAN, a NaN propagates.
void min_max_floats(Warp& warp, const Instruction& in) {
  const Floats a = read_float(warp, in, 1), b = read_float(warp, in, 2);
  const Mask is_minimum = warp.read_predicate(in[3]);
  const bool propagates = in.has(Mod::_NAN);
  write_float(warp, in, [&](int l) {
    if (propagates && std::isunordered(a[l], b[l])) return NAN;
    return extreme(a[l], b[l], bit(is_minimum, l));
  });
}

// d, a, b, p. It keeps the bits of a NaN.
void select_float(Warp& warp, const Instruction& in) {
  const Floats a = read_float(warp, in, 1), b = read_float(warp, in, 2);
  const Mask p = warp.read_predicate(in[3]);
  warp.write(in[0], per_lane([&](int l) { return bit_cast<uint32_t>(bit(p, l) ? a[l] : b[l]); }));
}

// A comparison whose name ends in U is also true if an operand is NaN.
Mask compare(const Instruction& in, const Floats& a, const Floats& b) {
  const Mask less = lanes_where([&](int l) { return a[l] < b[l]; });
  const Mask equal = lanes_where([&](int l) { return a[l] == b[l]; });
  const Mask greater = lanes_where([&](int l) { return a[l] > b[l]; });
  const struct {
    Mod comparison, negation;
    Mask result;
  } comparisons[] = {
      {Mod::LT, Mod::GEU, less},    {Mod::LE, Mod::GTU, less | equal},
      {Mod::GT, Mod::LEU, greater}, {Mod::GE, Mod::LTU, greater | equal},
      {Mod::EQ, Mod::NEU, equal},   {Mod::NE, Mod::EQU, less | greater},
      {Mod::NUM, Mod::_NAN, less | equal | greater},
  };
  for (const auto& [comparison, negation, result] : comparisons) {
    if (in.has(comparison)) return result;
    if (in.has(negation)) return ~result;
  }
  fail("unknown comparison");
}

// p, q, a, b, r
void compare_floats(Warp& warp, const Instruction& in) {
  warp.write_comparison(in, compare(in, read_float(warp, in, 2), read_float(warp, in, 3)));
}

// d, a: 1 / a or 1 / sqrt(a). The hardware's result is approximate, and ours is rounded correctly.
// Our kernels use it only as the first guess of the compiler's exact divisions and roots.
void reciprocal(Warp& warp, const Instruction& in) {
  const auto flush = [](float x) { return fabsf(x) < 0x1p-126f ? copysignf(0, x) : x; };
  const Floats a = read_float(warp, in, 1);
  if (in.has(Mod::RSQ)) {
    write_float(warp, in, [&](int l) { return 1 / sqrt(double(flush(a[l]))); });
  } else {
    write_float(warp, in, [&](int l) { return flush(1 / flush(a[l])); });
  }
}

// d, a. A GPU only approximates this, so `cargo xtask check-kernels` refuses it in our own kernels.
void power_of_two(Warp& warp, const Instruction& in) {
  const Floats a = read_float(warp, in, 1);
  write_float(warp, in, [&](int l) { return exp2f(a[l]); });
}

// p, a, b: whether a / b needs the slow path, because an exponent is extreme.
void check_division(Warp& warp, const Instruction& in) {
  const Words a = warp.read(in[1]), b = warp.read(in[2]);
  warp.write_predicate(in[0], lanes_where([&](int l) {
    const int x = int(a[l] >> 23 & 0xff) - 127, y = int(b[l] >> 23 & 0xff) - 127;
    return x <= -103 || x >= 128 || y <= -126 || y >= 125 || x - y >= 127 || x - y <= -125;
  }));
}

// d, a
void integer_to_float(Warp& warp, const Instruction& in) {
  if (in.has(Mod::U64)) {
    const Pairs a = warp.read_pair(in[1]);
    return write_float(warp, in, [&](int l) { return static_cast<long double>(a[l]); });
  }
  const Words a = warp.read(in[1]);
  if (in.has(Mod::U32)) return write_float(warp, in, [&](int l) { return double(a[l]); });
  write_float(warp, in, [&](int l) { return int32_t(a[l]); });
}

double round_to_integer(const Instruction& in, double x) {
  if (in.has(Mod::TRUNC)) return trunc(x);
  if (in.has(Mod::FLOOR)) return floor(x);
  return in.has(Mod::CEIL) ? ceil(x) : nearbyint(x);
}

template <class Integer> Integer saturate(double x) {
  using Limits = std::numeric_limits<Integer>;
  if (std::isnan(x)) return 0;
  if (x >= double(Limits::max())) return Limits::max();
  return x <= double(Limits::min()) ? Limits::min() : Integer(x);
}

// d, a
void float_to_integer(Warp& warp, const Instruction& in) {
  const Floats a = read_float(warp, in, 1);
  const auto x = per_lane<double>([&](int l) { return round_to_integer(in, a[l]); });
  if (in.has(Mod::U64)) {
    warp.write_pair(in[0], per_lane<uint64_t>([&](int l) { return saturate<uint64_t>(x[l]); }));
  } else if (in.has(Mod::U32)) {
    warp.write(in[0], per_lane([&](int l) { return saturate<uint32_t>(x[l]); }));
  } else {
    warp.write(in[0], per_lane([&](int l) { return saturate<int32_t>(x[l]); }));
  }
}

uint32_t to_bf16(float value) {
  const uint32_t x = bit_cast<uint32_t>(value);
  return ((x & ~SIGN) > EXPONENT ? CANONICAL_NAN : x + 0x7fff + (x >> 16 & 1)) >> 16;
}

// d, a
void round_to_bf16(Warp& warp, const Instruction& in) {
  const Floats a = read_float(warp, in, 1);
  warp.write(in[0], per_lane([&](int l) { return to_bf16(a[l]); }));
}

// d, upper half, lower half
void pack_bf16(Warp& warp, const Instruction& in) {
  const Floats a = read_float(warp, in, 1), b = read_float(warp, in, 2);
  warp.write(in[0], per_lane([&](int l) { return to_bf16(a[l]) << 16 | to_bf16(b[l]); }));
}

// d, a, b, [c], p: min_max_floats of both halves.
void min_max_bf16(Warp& warp, const Instruction& in) {
  const Mask is_minimum = warp.read_predicate(in.operands.back());
  Words result = warp.read(in[1]);
  for (size_t i = 1; i + 1 < in.operands.size(); i++) {
    const bool has_sign = in[i].is_negated || in[i].is_absolute;
    if (in[i].kind != Operand::Register || has_sign) fail("unknown operand");
    const Words next = warp.read(in[i]);
    const auto half = [&](int l, int shift) {
      const auto widen = [&](uint32_t pair) { return bit_cast<float>(pair >> shift << 16); };
      return to_bf16(extreme(widen(result[l]), widen(next[l]), bit(is_minimum, l))) << shift;
    };
    result = per_lane([&](int l) { return half(l, 16) | half(l, 0); });
  }
  warp.write(in[0], result);
}

// The bits of a number that f16 holds exactly.
uint32_t to_f16(double x) {
  if (std::isnan(x)) fail("unknown f16 NaN");
  // This scale aligns the exponents of f32 and f16, and so their subnormal numbers.
  const uint32_t magnitude = bit_cast<uint32_t>(float(fabs(x) * 0x1p-112)) >> 13 & 0x7fff;
  return magnitude | (std::signbit(x) ? 0x8000 : 0);
}

// d, -RZ, RZ, upper half, lower half: the compiler's way to load a constant on an idle pipe.
void load_f16_pair(Warp& warp, const Instruction& in) {
  if (in[1].index != RZ || in[2].index != RZ) fail("f16 arithmetic is not implemented");
  const uint32_t value = to_f16(in[3].real) << 16 | to_f16(in[4].real);
  warp.write(in[0], per_lane([&](int) { return value; }));
}

PerLane<double> read_double(const Warp& warp, const Operand& operand) {
  const Pairs bits = warp.read_pair(operand);
  return per_lane<double>([&](int l) {
    if (operand.kind == Operand::Immediate) return operand.real;
    const double x = bit_cast<double>(operand.is_absolute ? bits[l] << 1 >> 1 : bits[l]);
    return operand.is_negated ? -x : x;
  });
}

// d, a, b. A NaN has the host's bits.
template <class Operation> void combine_doubles(Warp& warp, const Instruction& in) {
  const auto a = read_double(warp, in[1]), b = read_double(warp, in[2]);
  const auto result = per_lane<double>([&](int l) { return Operation()(a[l], b[l]); });
  warp.write_pair(in[0], bit_cast<Pairs>(result));
}

// d, a
void float_to_double(Warp& warp, const Instruction& in) {
  const Floats a = read_float(warp, in, 1);
  warp.write_pair(in[0], bit_cast<Pairs>(per_lane<double>([&](int l) { return a[l]; })));
}

constexpr char COMPARISONS[] = "LT LE EQ NE GE GT LTU LEU EQU NEU GEU GTU NUM NAN FTZ AND OR XOR";

}  // namespace

const Opcodes& FLOAT_OPCODES = *new Opcodes{
    {"FADD", add_floats, "FTZ RM RP RZ"},
    {"FMUL", multiply_floats, "FTZ RM RP RZ"},
    {"FFMA", fused_multiply_add, "FTZ RM RP RZ"},
    {"FMNMX", min_max_floats, "NAN"},
    {"FSEL", select_float},
    {"FSETP", compare_floats, COMPARISONS},
    {"MUFU", reciprocal, "RCP RSQ"},
    {"MUFU.EX2", power_of_two},
    {"FCHK", check_division},
    {"I2F", integer_to_float, "U32 U64 RP"},
    {"I2FP.F32", integer_to_float, "U32 S32"},
    {"F2I", float_to_integer, "FTZ U32 U64 TRUNC FLOOR CEIL NTZ"},
    {"F2F.BF16.F32", round_to_bf16},
    {"F2FP.BF16", pack_bf16, "F32 PACK_AB"},
    {"HMNMX2.BF16_V2", min_max_bf16},
    {"VHMNMX.BF16_V2", min_max_bf16},
    {"HFMA2.MMA", load_f16_pair},
    {"DADD", combine_doubles<std::plus<>>},
    {"DMUL", combine_doubles<std::multiplies<>>},
    {"F2F.F64.F32", float_to_double},
};

}  // namespace sass
