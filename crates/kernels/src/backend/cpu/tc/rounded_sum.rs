//! The sum of a tensor core that rounds after every product, in integers: AMX's `tdpbf16ps`
//! (docs/reference/arithmetic.md, 16.2). Tests compare the vector code and the instruction with it.

use half::bf16;

use super::sum::NOT_A_NUMBER;
use crate::ops::TensorCore;

/// `c + (even + odd)`: two chains over the products at even and at odd places. `a` and `b` have at
/// most the length of a group; missing products are +0.
pub(super) fn sum(core: TensorCore, c: f32, a: &[bf16], b: &[bf16]) -> f32 {
    let factor = |x: &[bf16], i: usize| x.get(i).map_or(0.0, |x| x.to_f32());
    let chain = |first: usize| {
        let places = (first..core.group()).step_by(2);
        places.fold(0.0, |sum, i| fma(factor(a, i), factor(b, i), sum))
    };
    let sum = fma(c, 1.0, fma(chain(0), 1.0, chain(1)));
    if sum.is_nan() { f32::from_bits(NOT_A_NUMBER) } else { sum }
}

/// `a * b + c`, rounded once to 24 bits (nearest, ties to even) as if exponents had no bounds.
/// Subnormal inputs are zeros with their signs, and so are results that are then below 2^-126.
fn fma(a: f32, b: f32, c: f32) -> f32 {
    let [a, b, c] = [a, b, c].map(|x| if x.is_subnormal() { 0.0f32.copysign(x) } else { x });
    // The product of two f32 is exact in f64, and finite if both are.
    let product = f64::from(a) * f64::from(b);
    let c = f64::from(c);
    if product == 0.0 || !product.is_finite() || !c.is_finite() {
        // `c`, a zero, an infinity or NaN.
        return (product + c) as f32;
    }
    rounded(Exact::of(product).plus(Exact::of(c)))
}

/// `significand * 2^exponent`.
#[derive(Clone, Copy)]
struct Exact {
    significand: i128,
    exponent: i32,
}

impl Exact {
    /// A finite number. If it is not zero, it is normal in f64.
    fn of(x: f64) -> Self {
        let bits = x.to_bits();
        let size = i128::from(bits & ((1 << 52) - 1) | 1 << 52);
        let significand = if x == 0.0 { 0 } else { size * x.signum() as i128 };
        Self { significand, exponent: (bits >> 52 & 0x7ff) as i32 - 1075 }
    }

    /// The sum. A negligible term keeps only its sign, as a sticky bit for rounding.
    fn plus(self, other: Self) -> Self {
        if self.significand == 0 || other.significand == 0 {
            return if self.significand == 0 { other } else { self };
        }
        let (high, low) =
            if self.exponent < other.exponent { (other, self) } else { (self, other) };
        let distance = high.exponent - low.exponent;
        let (shift, low) = match distance {
            ..=FAR => (distance, low.significand),
            _ => (FAR, low.significand.signum()),
        };
        Self { significand: (high.significand << shift) + low, exponent: high.exponent - shift }
    }
}

fn rounded(exact: Exact) -> f32 {
    let size = exact.significand.unsigned_abs();
    if size == 0 {
        return 0.0;
    }
    // Products and `c` have at most 24 of the 53 bits. So the lowest 29 bits of every sum are
    // zeros, and it has more than 24.
    let cut = 128 - size.leading_zeros() - 24;
    let kept = size >> cut;
    let rest = size & ((1 << cut) - 1);
    let half = 1 << (cut - 1);
    let up = rest > half || rest == half && kept & 1 == 1;
    let mut kept = kept as u32 + u32::from(up);
    let mut exponent = exact.exponent + cut as i32;
    if kept == 1 << 24 {
        kept /= 2;
        exponent += 1;
    }
    let magnitude = match exponent + 150 {
        ..=0 => 0,
        255.. => f32::INFINITY.to_bits(),
        field => (field as u32) << 23 | kept & 0x7f_ffff,
    };
    f32::from_bits(magnitude | u32::from(exact.significand < 0) << 31)
}

/// The largest shift at which 53 bits still fit.
const FAR: i32 = 70;
