//! [`TensorCoreLanes`] with NEON.

use std::arch::aarch64::*;

use super::lanes::TensorCoreLanes;
use crate::backend::cpu::lanes::{Neon, each_half};

/// Applies an intrinsic for 16-bit lanes to two registers of 32-bit lanes.
macro_rules! on_pairs {
    ($intrinsic:ident($x:expr, $y:expr)) => {
        vreinterpretq_u32_u16($intrinsic(vreinterpretq_u16_u32($x), vreinterpretq_u16_u32($y)))
    };
}

#[allow(clippy::undocumented_unsafe_blocks, reason = "each by the trait's contract alone")]
impl TensorCoreLanes for Neon {
    type Int = [uint32x4_t; 2];
    #[inline(always)]
    unsafe fn splat_int(x: u32) -> Self::Int {
        [unsafe { vdupq_n_u32(x) }; 2]
    }
    #[inline(always)]
    unsafe fn load_int(src: *const u32) -> Self::Int {
        unsafe { each_half!(|h| vld1q_u32(src.add(4 * h))) }
    }
    #[inline(always)]
    unsafe fn store_int(x: Self::Int, dst: *mut u32) {
        unsafe { each_half!(|h| vst1q_u32(dst.add(4 * h), x[h])) };
    }
    #[inline(always)]
    unsafe fn add_pairs(x: Self::Int, y: Self::Int) -> Self::Int {
        unsafe { each_half!(|h| on_pairs!(vaddq_u16(x[h], y[h]))) }
    }
    #[inline(always)]
    unsafe fn max_pairs(x: Self::Int, y: Self::Int) -> Self::Int {
        unsafe { each_half!(|h| on_pairs!(vmaxq_u16(x[h], y[h]))) }
    }
    #[inline(always)]
    unsafe fn fields(pairs: Self::Int) -> [Self::Int; 2] {
        unsafe {
            [
                each_half!(|h| vshlq_n_u32::<23>(pairs[h])),
                each_half!(|h| vshlq_n_u32::<23>(vshrq_n_u32::<16>(pairs[h]))),
            ]
        }
    }
    #[inline(always)]
    unsafe fn pack_fields(lower: Self, upper: Self) -> Self::Int {
        unsafe {
            let (lower, upper) = (lower.to_words(), upper.to_words());
            each_half!(|h| {
                let (lower, upper) = (vshrq_n_u32::<23>(lower[h]), vshrq_n_u32::<23>(upper[h]));
                let fields = vandq_u32(vsliq_n_u32::<16>(lower, upper), vdupq_n_u32(0x00ff_00ff));
                on_pairs!(vmaxq_u16(fields, vdupq_n_u32(0x0001_0001)))
            })
        }
    }
    #[inline(always)]
    unsafe fn field(self, offset: Self::Int) -> Self::Int {
        unsafe {
            let (bits, mask) = (self.to_words(), vdupq_n_u32(0x7f80_0000));
            each_half!(|h| vaddq_u32(vandq_u32(bits[h], mask), offset[h]))
        }
    }
    #[inline(always)]
    unsafe fn max_int(x: Self::Int, y: Self::Int) -> Self::Int {
        unsafe { each_half!(|h| vmaxq_u32(x[h], y[h])) }
    }
    #[inline(always)]
    unsafe fn add_int(x: Self::Int, y: Self::Int) -> Self::Int {
        unsafe { each_half!(|h| vaddq_u32(x[h], y[h])) }
    }
    #[inline(always)]
    unsafe fn sub_int(x: Self::Int, y: Self::Int) -> Self::Int {
        unsafe { each_half!(|h| vsubq_u32(x[h], y[h])) }
    }
    #[inline(always)]
    unsafe fn from_bits(bits: Self::Int) -> Self {
        unsafe { Self::from_words(bits) }
    }
    #[inline(always)]
    unsafe fn truncate(self) -> Self::Int {
        unsafe { each_half!(|h| vreinterpretq_u32_s32(vcvtq_s32_f32(self.0[h]))) }
    }
    #[inline(always)]
    unsafe fn finish_sum(products: Self::Int, c: Self::Int, unit: Self::Int) -> (Self, u32) {
        unsafe {
            let [(low, low_mask), (high, high_mask)] =
                each_half!(|h| finish_half(products[h], c[h], unit[h]));
            (Self([low, high]), low_mask | high_mask << 4)
        }
    }
}

/// [`TensorCoreLanes::finish_sum`] for one register.
///
/// # Safety
/// The contract of [`TensorCoreLanes`].
#[inline(always)]
unsafe fn finish_half(products: uint32x4_t, c: uint32x4_t, unit: uint32x4_t) -> (float32x4_t, u32) {
    // SAFETY: by this function's contract; the array has four elements.
    unsafe {
        let (products, c) = (vreinterpretq_s32_u32(products), vreinterpretq_s32_u32(c));
        let sum = vaddq_s32(products, c);
        // Round to nearest, then correct by one step if this went away from zero. Unsigned
        // magnitudes, because a sum may round to 2^31.
        let near = vcvtq_f32_s32(sum);
        let away = vcgtq_u32(vcvtq_u32_f32(vabsq_f32(near)), vreinterpretq_u32_s32(vabsq_s32(sum)));
        let cut = vreinterpretq_f32_u32(vaddq_u32(vreinterpretq_u32_f32(near), away));
        let overflowed = vmvnq_u32(vceqq_s32(sum, vqaddq_s32(products, c)));
        let again = vorrq_u32(overflowed, vclezq_s32(vreinterpretq_s32_u32(unit)));
        let mask = vaddvq_u32(vandq_u32(again, vld1q_u32([1, 2, 4, 8].as_ptr())));
        (vmulq_f32(cut, vreinterpretq_f32_u32(unit)), mask)
    }
}
