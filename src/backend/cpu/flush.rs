//! Flush-to-zero, for the matmuls of the bf16 profile and of AMX.
//!
//! `vdpbf16ps` and `tdpbf16ps` read subnormal inputs as zero and flush subnormal results. Levels
//! without these instructions use FMAs with FTZ and DAZ set in MXCSR. The portable level emulates
//! this.

use super::level::{Isa, SimdLevel};

/// Runs `f` with FTZ and DAZ set, if `level` has them.
///
/// `f` must do its arithmetic in functions that are not inlined here, so that no instruction moves
/// across the switch. The functions of a level are never inlined, because they have their own
/// target features.
pub(super) fn with_ftz<R>(level: SimdLevel, f: impl FnOnce() -> R) -> R {
    match level.0 {
        Isa::Portable => f(),
        #[cfg(target_arch = "x86_64")]
        _ => {
            let _restore = Mxcsr::flushing();
            f()
        }
    }
}

/// Restores MXCSR on drop, including during unwinding.
#[cfg(target_arch = "x86_64")]
struct Mxcsr(u32);

#[cfg(target_arch = "x86_64")]
impl Mxcsr {
    fn flushing() -> Self {
        let mut before = 0u32;
        // SAFETY: stores the register to a local variable.
        unsafe { std::arch::asm!("stmxcsr [{}]", in(reg) &raw mut before, options(nostack)) };
        Self::set(before | FLUSH_TO_ZERO | DENORMALS_ARE_ZERO);
        Self(before)
    }

    fn set(value: u32) {
        // SAFETY: loads the register from a local variable. Only the two bits above differ from the
        // old value, so no exception is unmasked and rounding stays the same.
        unsafe { std::arch::asm!("ldmxcsr [{}]", in(reg) &raw const value, options(nostack)) };
    }
}

#[cfg(target_arch = "x86_64")]
impl Drop for Mxcsr {
    fn drop(&mut self) {
        Self::set(self.0);
    }
}

/// `x * a + acc` in software. Subnormals and results become zeros with the same sign.
///
/// The hardware detects tininess after rounding to 24 bits with an unbounded exponent. So it also
/// flushes a sum that IEEE rounds up to the smallest normal from more than half an ulp below. In
/// that range the sum is exact in f64.
#[inline]
pub(super) fn fma(x: f32, a: f32, acc: f32) -> f32 {
    let (x, a, acc) = (zero_if_subnormal(x), zero_if_subnormal(a), zero_if_subnormal(acc));
    let sum = x.mul_add(a, acc);
    if sum.abs() > f32::MIN_POSITIVE {
        return sum;
    }
    if sum.abs() == f32::MIN_POSITIVE {
        let exact = f64::from(x) * f64::from(a) + f64::from(acc);
        let half_step = f64::from(f32::MIN_POSITIVE) * f64::from(f32::EPSILON) / 4.0;
        if exact.abs() < f64::from(f32::MIN_POSITIVE) - half_step {
            return 0.0f32.copysign(sum);
        }
    }
    zero_if_subnormal(sum)
}

/// Replaces a subnormal number by a zero with the same sign.
#[inline(always)]
pub(super) fn zero_if_subnormal(x: f32) -> f32 {
    if x.abs() < f32::MIN_POSITIVE { 0.0f32.copysign(x) } else { x }
}

/// Rounds `x` to bf16 (nearest even), kept as f32. Subnormals flush to signed zero; NaN is
/// preserved. Branch-free, so that loops over it vectorize.
#[inline(always)]
pub(super) fn bf16(x: f32) -> f32 {
    let bits = x.to_bits();
    let nearest = bits.wrapping_add(0x7fff + ((bits >> 16) & 1));
    let bits = if x.is_nan() { bits | 0x0040_0000 } else { nearest } & 0xffff_0000;
    let subnormal = bits & 0x7f80_0000 == 0;
    f32::from_bits(if subnormal { bits & 0x8000_0000 } else { bits })
}

#[cfg(target_arch = "x86_64")]
const FLUSH_TO_ZERO: u32 = 1 << 15;
#[cfg(target_arch = "x86_64")]
const DENORMALS_ARE_ZERO: u32 = 1 << 6;
