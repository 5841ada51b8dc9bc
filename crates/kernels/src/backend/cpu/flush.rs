//! Flush-to-zero, for the matmuls of the bf16 profile.
//!
//! `vdpbf16ps` reads subnormal inputs as zero and flushes subnormal results. Levels
//! without this instruction use FMAs with FTZ and DAZ set in MXCSR, or FZ in Arm's FPCR. The
//! portable level emulates this.
//!
//! Arm decides before rounding whether a result is subnormal, and the contract after it, as x86
//! does. They differ only where Arm has flushed, which sets a sticky flag. So matmuls run plain
//! FMAs, read the flag once per tile, and repeat that tile exactly if it is set.

use super::level::{Isa, SimdLevel};

/// Runs `f` with FTZ and DAZ set, if `level` has them.
///
/// `f` must do its arithmetic in functions that are not inlined here, so that no instruction moves
/// across the switch. The functions of a level are never inlined, because they have their own
/// target features or are marked so.
pub(super) fn with_ftz<R>(level: SimdLevel, f: impl FnOnce() -> R) -> R {
    match level.0 {
        Isa::Portable => f(),
        #[cfg(target_arch = "x86_64")]
        _ => {
            let _restore = Mxcsr::flushing();
            f()
        }
        #[cfg(target_arch = "aarch64")]
        Isa::Neon => {
            let _restore = Fpcr::flushing();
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

/// Restores FPCR on drop, including during unwinding.
#[cfg(target_arch = "aarch64")]
struct Fpcr(u64);

#[cfg(target_arch = "aarch64")]
impl Fpcr {
    fn flushing() -> Self {
        let before: u64;
        // SAFETY: only reads the register.
        unsafe { std::arch::asm!("mrs {}, fpcr", out(reg) before, options(nostack)) };
        Self::set(before | FLUSH_TO_ZERO);
        // An earlier underflow would cause a needless repetition.
        take_underflow();
        Self(before)
    }

    fn set(value: u64) {
        // SAFETY: only the bit above differs from the old value, so no exception traps and rounding
        // stays the same.
        unsafe { std::arch::asm!("msr fpcr, {}", in(reg) value, options(nostack)) };
    }
}

#[cfg(target_arch = "aarch64")]
impl Drop for Fpcr {
    fn drop(&mut self) {
        Self::set(self.0);
    }
}

/// Reads and clears this thread's underflow flag, which every flushed result sets (Arm Architecture
/// Reference Manual, `FPRoundBase`). The compiler moves no store across it.
#[cfg(target_arch = "aarch64")]
#[inline(always)]
pub(super) fn take_underflow() -> bool {
    let status: u64;
    // SAFETY: only reads the register.
    unsafe { std::arch::asm!("mrs {}, fpsr", out(reg) status, options(nostack)) };
    let is_set = status & UNDERFLOW != 0;
    if is_set {
        // SAFETY: changes a status flag that nothing else reads.
        unsafe { std::arch::asm!("msr fpsr, {}", in(reg) status & !UNDERFLOW, options(nostack)) };
    }
    is_set
}

/// `x * a + acc` in software. Subnormals and results become zeros with the same sign.
///
/// x86 detects tininess after rounding to 24 bits with an unbounded exponent. So it also
/// flushes a sum that IEEE rounds up to the smallest normal from more than half an ulp below. In
/// that range the sum is exact in f64.
#[inline]
pub(super) fn fma(x: f32, a: f32, acc: f32) -> f32 {
    let x = zero_if_subnormal(x);
    let a = zero_if_subnormal(a);
    let acc = zero_if_subnormal(acc);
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
/// FPCR.FZ: applies to inputs and results.
#[cfg(target_arch = "aarch64")]
const FLUSH_TO_ZERO: u64 = 1 << 24;
/// FPSR.UFC.
#[cfg(target_arch = "aarch64")]
const UNDERFLOW: u64 = 1 << 3;
