//! The sum of a tensor core (docs/reference/arithmetic.md, 16.2) in integers. Tests compare all
//! other implementations with it, and the vector kernels use it for special cases.

use half::bf16;

use crate::ops::TensorCore;

/// Bits of the NaN that tensor cores return.
pub(crate) const NOT_A_NUMBER: u32 = 0x7fff_ffff;

/// `T(c; a, b)`: `c` plus one group of products.
///
/// A short group is zero-padded, which does not change the sum.
///
/// # Panics
/// If `a` and `b` differ in length, or are longer than a group.
pub fn sum(core: TensorCore, c: f32, a: &[bf16], b: &[bf16]) -> f32 {
    assert!(a.len() == b.len() && a.len() <= core.group(), "a group of products");
    let pairs = || a.iter().copied().zip(b.iter().copied());
    if let Some(result) = not_finite(c, pairs()) {
        return result;
    }
    let products = pairs().map(|(a, b)| product(a, b));
    let terms = products.chain([accumulator(c)]).filter(|t| t.significand != 0);
    let largest = terms.clone().map(|t| t.exponent).fold(core.lowest_alignment(), i32::max);
    let unit = largest - core.fraction_bits() as i32;
    rounded(terms.map(|t| t.cut(unit)).sum(), unit)
}

/// A chain of [`sum`]s over the groups of `a` and `b`, in ascending order.
///
/// # Panics
/// If `a` and `b` differ in length.
pub fn chain(core: TensorCore, start: f32, a: &[bf16], b: &[bf16]) -> f32 {
    assert_eq!(a.len(), b.len(), "factors of products");
    let groups = a.chunks(core.group()).zip(b.chunks(core.group()));
    groups.fold(start, |c, (a, b)| sum(core, c, a, b))
}

/// `significand * 2^last`, and the exponent that counts for the unit of the sum.
#[derive(Clone)]
struct Term {
    exponent: i32,
    significand: i64,
    last: i32,
}

impl Term {
    /// The term in units of `2^unit`, truncated. It never exceeds 2^27, because `unit` depends on
    /// the largest exponent.
    fn cut(&self, unit: i32) -> i64 {
        let size = self.significand.abs();
        let shift = self.last - unit;
        let cut = match shift {
            0.. => size << shift,
            -63..0 => size >> -shift,
            _ => 0,
        };
        cut * self.significand.signum()
    }
}

/// The exact product of two finite numbers.
fn product(a: bf16, b: bf16) -> Term {
    let x = operand(a);
    let y = operand(b);
    let exponent = x.exponent + y.exponent;
    Term { exponent, significand: x.significand * y.significand, last: x.last + y.last }
}

fn operand(x: bf16) -> Term {
    let bits = x.to_bits();
    let field = i32::from(bits >> 7 & 0xff);
    let fraction = i64::from(bits & 0x7f);
    let negative = bits >> 15 == 1;
    term(field, fraction, negative, 7)
}

fn accumulator(x: f32) -> Term {
    let bits = x.to_bits();
    let field = (bits >> 23 & 0xff) as i32;
    let fraction = i64::from(bits & 0x7f_ffff);
    term(field, fraction, bits >> 31 == 1, 23)
}

/// A term from the fields of a number with `width` fraction bits. Subnormals are not normalized.
fn term(field: i32, fraction: i64, negative: bool, width: u32) -> Term {
    let size = fraction | i64::from(field > 0) << width;
    let exponent = field.max(1) - BIAS;
    Term {
        exponent,
        significand: if negative { -size } else { size },
        last: exponent - width as i32,
    }
}

/// The result if a number of the group is not finite.
fn not_finite(c: f32, pairs: impl Iterator<Item = (bf16, bf16)>) -> Option<f32> {
    // In f64, products of finite bf16 numbers are finite. Infinities and NaN stay.
    let products = pairs.map(|(a, b)| f64::from(a) * f64::from(b));
    let mut above = false;
    let mut below = false;
    let mut none = false;
    for x in products.chain([f64::from(c)]) {
        none |= x.is_nan();
        above |= x == f64::INFINITY;
        below |= x == f64::NEG_INFINITY;
    }
    match (none || (above && below), above, below) {
        (true, ..) => Some(f32::from_bits(NOT_A_NUMBER)),
        (_, true, _) => Some(f32::INFINITY),
        (_, _, true) => Some(f32::NEG_INFINITY),
        _ => None,
    }
}

/// `sum * 2^unit` as binary32, truncated. A zero is always +0.
fn rounded(sum: i64, unit: i32) -> f32 {
    let size = sum.unsigned_abs();
    if size == 0 {
        return 0.0;
    }
    let exponent = (size.ilog2() as i32 + unit).max(1 - BIAS);
    let shift = exponent - 23 - unit;
    let significand = if shift >= 0 { size >> shift } else { size << -shift } as u32;
    let magnitude = match significand >> 23 {
        _ if exponent > BIAS => f32::INFINITY.to_bits(),
        0 => significand,
        _ => ((exponent + BIAS) as u32) << 23 | significand & 0x7f_ffff,
    };
    f32::from_bits(magnitude | u32::from(sum < 0 && magnitude != 0) << 31)
}

/// Bias of the exponent fields of binary32 and bf16.
const BIAS: i32 = 127;
