//! Fast estimates of the Box-Muller transform, with a known error bound.
//!
//! `libm` defines the bits of a normal number, but its branches cannot be vectorized. An estimate
//! decides the rounded result whenever its whole error interval rounds to one f32 (Ziv 1991).

use std::f64::consts::{FRAC_1_SQRT_2, FRAC_PI_2, LN_2};

/// An estimate differs from the exact transform, and from `libm`'s, by less than this: 2^-38. The
/// series below leave less than 2^-44, and the radius is below 8.6.
pub(super) const MAX_ERROR: f64 = 1.0 / (1u64 << 38) as f64;

/// `sqrt(-2 ln x)` times the cosine and the sine of `turns` whole turns, for `x` in `[2^-53, 1]`
/// and `turns` in `[0, 1)`. It has no branches.
#[inline(always)]
pub(super) fn box_muller(x: f64, turns: f64) -> [f64; 2] {
    let radius = (-2.0 * log(x)).sqrt();
    // Adding 2^52 rounds to the nearest quarter turn, whose number is then in the lowest bits.
    let shifted = 4.0 * turns + TWO_52;
    let angle = (4.0 * turns - (shifted - TWO_52)) * FRAC_PI_2;
    let cos = polynomial(angle * angle, &COS).to_bits();
    let sin = (angle * polynomial(angle * angle, &SIN)).to_bits();
    // Each quarter turn maps (cos, sin) to (-sin, cos).
    let quarters = shifted.to_bits();
    let swap = (cos ^ sin) & (quarters & 1).wrapping_neg();
    let sign = |quarters: u64| (quarters & 2) << 62;
    let (cos, sin) = (cos ^ swap ^ sign(quarters.wrapping_add(1)), sin ^ swap ^ sign(quarters));
    [radius * f64::from_bits(cos), radius * f64::from_bits(sin)]
}

/// The natural logarithm of a positive normal number, with a small relative error.
#[inline(always)]
fn log(x: f64) -> f64 {
    // x = 2^k * m with m in [sqrt(1/2), sqrt(2)), and ln m = 2 artanh((m - 1) / (m + 1)).
    let low = FRAC_1_SQRT_2.to_bits();
    let bits = x.to_bits().wrapping_add(1f64.to_bits() - low);
    let k = f64::from_bits(bits >> 52 | TWO_52.to_bits()) - (TWO_52 + 1023.0);
    let m = f64::from_bits((bits & ((1 << 52) - 1)).wrapping_add(low));
    let s = (m - 1.0) / (m + 1.0);
    k * LN_2 + 2.0 * s * polynomial(s * s, &ARTANH)
}

/// The polynomial with the coefficients `c`, lowest first, by Estrin's scheme.
#[inline(always)]
fn polynomial(x: f64, c: &[f64; 8]) -> f64 {
    let square = x * x;
    let low = (c[0] + c[1] * x) + (c[2] + c[3] * x) * square;
    let high = (c[4] + c[5] * x) + (c[6] + c[7] * x) * square;
    low + high * (square * square)
}

/// The Taylor series in `x²` of the cosine (`first` = 0), or of the sine divided by `x` (1).
const fn taylor(first: usize) -> [f64; 8] {
    let (mut terms, mut i) = ([1.0; 8], 1);
    while i < terms.len() {
        let power = (2 * i + first) as f64;
        terms[i] = -terms[i - 1] / (power * (power - 1.0));
        i += 1;
    }
    terms
}

const COS: [f64; 8] = taylor(0);
const SIN: [f64; 8] = taylor(1);
/// The Taylor series in `x²` of `artanh(x) / x`.
const ARTANH: [f64; 8] = [1., 1. / 3., 1. / 5., 1. / 7., 1. / 9., 1. / 11., 1. / 13., 1. / 15.];
const TWO_52: f64 = (1u64 << 52) as f64;
