//! Vectors with NEON, which every 64-bit Arm CPU has.

use std::arch::aarch64::*;
use std::arch::asm;

use half::bf16;

use super::{Lanes, load_rows};

/// Two 128-bit registers. With 8 lanes, the tiles made for AVX2's 16 registers fit NEON's 32.
#[derive(Clone, Copy)]
pub struct Neon(pub(in crate::backend::cpu) [float32x4_t; 2]);

/// Evaluates an expression for both registers of a vector.
macro_rules! each_half {
    (|$h:ident| $value:expr) => {
        [
            {
                let $h = 0;
                $value
            },
            {
                let $h = 1;
                $value
            },
        ]
    };
}
pub(in crate::backend::cpu) use each_half;

macro_rules! neon_binary {
    ($($name:ident => $intrinsic:ident;)*) => {$(
        #[inline(always)]
        unsafe fn $name(self, rhs: Self) -> Self {
            Self(unsafe { each_half!(|h| $intrinsic(self.0[h], rhs.0[h])) })
        }
    )*};
}

#[allow(clippy::missing_safety_doc, reason = "see the trait")]
#[allow(clippy::undocumented_unsafe_blocks, reason = "each by the trait's contract alone")]
impl Lanes for Neon {
    const LEN: usize = 8;
    #[inline(always)]
    unsafe fn splat(x: f32) -> Self {
        Self([unsafe { vdupq_n_f32(x) }; 2])
    }
    #[inline(always)]
    unsafe fn load_factor(src: *const f32) -> Self {
        unsafe {
            let mut x = *src;
            // Hide the load from the compiler. It would choose `ld1r`, which takes a slot of the
            // vector units, instead of an `fmla` by element.
            asm!("/* {0:s} */", inout(vreg) x, options(pure, nomem, nostack, preserves_flags));
            Self::splat(x)
        }
    }
    #[inline(always)]
    unsafe fn load(src: *const f32) -> Self {
        Self(unsafe { each_half!(|h| vld1q_f32(src.add(4 * h))) })
    }
    #[inline(always)]
    unsafe fn load_first(src: *const f32, count: usize) -> Self {
        unsafe { if count == Self::LEN { Self::load(src) } else { Self::load_part(src, count) } }
    }
    #[inline(always)]
    unsafe fn store(self, dst: *mut f32) {
        unsafe { each_half!(|h| vst1q_f32(dst.add(4 * h), self.0[h])) };
    }
    #[inline(always)]
    unsafe fn store_first(self, dst: *mut f32, count: usize) {
        unsafe { if count == Self::LEN { self.store(dst) } else { self.store_part(dst, count) } }
    }
    #[inline(always)]
    unsafe fn stream(self, dst: *mut f32) {
        unsafe { self.store(dst) }
    }
    neon_binary! {
        add => vaddq_f32;
        sub => vsubq_f32;
        mul => vmulq_f32;
        div => vdivq_f32;
    }
    #[inline(always)]
    unsafe fn fma(self, a: Self, b: Self) -> Self {
        Self(unsafe { each_half!(|h| vfmaq_f32(b.0[h], self.0[h], a.0[h])) })
    }
    #[inline(always)]
    unsafe fn sqrt(self) -> Self {
        Self(unsafe { each_half!(|h| vsqrtq_f32(self.0[h])) })
    }
    /// Not `fmax`, which propagates NaN from either side, and ranks +0 above -0.
    #[inline(always)]
    unsafe fn max(self, rhs: Self) -> Self {
        unsafe { Self::select_less(rhs, self, self, rhs) }
    }
    #[inline(always)]
    unsafe fn select_less(a: Self, b: Self, yes: Self, no: Self) -> Self {
        Self(unsafe { each_half!(|h| vbslq_f32(vcltq_f32(a.0[h], b.0[h]), yes.0[h], no.0[h])) })
    }
    #[inline(always)]
    unsafe fn exponent_of_shifted(self) -> Self {
        unsafe {
            let bits = self.to_words();
            let one = vdupq_n_u32(1.0f32.to_bits());
            Self::from_words(each_half!(|h| vaddq_u32(vshlq_n_u32::<23>(bits[h]), one)))
        }
    }
    #[inline(always)]
    unsafe fn butterfly(self) -> f32 {
        unsafe {
            let x = vaddq_f32(self.0[0], self.0[1]);
            vpadds_f32(vadd_f32(vget_low_f32(x), vget_high_f32(x)))
        }
    }
    #[inline(always)]
    unsafe fn max_lane(self) -> f32 {
        unsafe { vmaxvq_f32(vmaxq_f32(self.0[0], self.0[1])) }
    }
    #[inline(always)]
    unsafe fn first(self) -> f32 {
        unsafe { vgetq_lane_f32::<0>(self.0[0]) }
    }
    #[inline(always)]
    unsafe fn nearest_bf16(self) -> Self {
        unsafe {
            let words = self.upper_half();
            Self::from_words(each_half!(|h| vandq_u32(words[h], vdupq_n_u32(0xffff_0000))))
        }
    }
    #[inline(always)]
    unsafe fn load_bf16(src: *const bf16) -> Self {
        unsafe {
            let x = vld1q_u16(src.cast());
            Self::from_words([vshll_n_u16::<16>(vget_low_u16(x)), vshll_high_n_u16::<16>(x)])
        }
    }
    #[inline(always)]
    unsafe fn odd_mask() -> Self {
        unsafe { Self::from_words([vdupq_n_u32(0xffff_0000); 2]) }
    }
    #[inline(always)]
    unsafe fn load_pairs(src: *const u32, odd_mask: Self) -> [Self; 2] {
        unsafe {
            let pairs = Self::load(src.cast()).to_words();
            let mask = odd_mask.to_words();
            [
                Self::from_words(each_half!(|h| vshlq_n_u32::<16>(pairs[h]))),
                Self::from_words(each_half!(|h| vandq_u32(pairs[h], mask[h]))),
            ]
        }
    }
    #[inline(always)]
    unsafe fn store_pairs(even: Self, odd: Self, dst: *mut u32) {
        unsafe {
            let even = even.to_words();
            let odd = odd.to_words();
            Self::from_words(each_half!(|h| vsriq_n_u32::<16>(odd[h], even[h]))).store(dst.cast());
        }
    }
    #[inline(always)]
    unsafe fn load_bf16_first(src: *const bf16, count: usize) -> Self {
        let mut lanes = [bf16::ZERO; 8];
        unsafe {
            std::ptr::copy_nonoverlapping(src, lanes.as_mut_ptr(), count);
            Self::load_bf16(lanes.as_ptr())
        }
    }
    #[inline(always)]
    unsafe fn store_bf16(self, dst: *mut bf16) {
        unsafe {
            let [low, high] = self.upper_half();
            let upper = vuzp2q_u16(vreinterpretq_u16_u32(low), vreinterpretq_u16_u32(high));
            vst1q_u16(dst.cast(), upper);
        }
    }
    #[inline(always)]
    unsafe fn store_bf16_first(self, dst: *mut bf16, count: usize) {
        let mut lanes = [bf16::ZERO; 8];
        unsafe {
            self.store_bf16(lanes.as_mut_ptr());
            std::ptr::copy_nonoverlapping(lanes.as_ptr(), dst, count);
        }
    }
    #[inline(always)]
    unsafe fn transpose(
        src: *const f32,
        src_stride: usize,
        (rows, columns): (usize, usize),
        dst: *mut f32,
        dst_stride: usize,
    ) {
        unsafe {
            let x = load_rows::<Self, 8>(src, src_stride, rows, columns);
            // Each register of a column comes from a block of four rows by four columns.
            for side in 0..2 {
                let blocks = each_half!(|h| {
                    let row = |r: usize| x[4 * h + r].0[side];
                    transpose_block([row(0), row(1), row(2), row(3)])
                });
                for (c, (upper, lower)) in blocks[0].into_iter().zip(blocks[1]).enumerate() {
                    if 4 * side + c < columns {
                        Self([upper, lower]).store(dst.add((4 * side + c) * dst_stride));
                    }
                }
            }
        }
    }
    #[inline(always)]
    unsafe fn prefetch(at: *const f32) {
        unsafe { asm!("prfm pldl1keep, [{}]", in(reg) at, options(readonly, nostack)) }
    }
}

/// # Safety
/// The contract of [`Lanes`].
#[allow(clippy::undocumented_unsafe_blocks, reason = "each by that contract alone")]
impl Neon {
    /// The bits of the lanes.
    #[inline(always)]
    pub(in crate::backend::cpu) unsafe fn to_words(self) -> [uint32x4_t; 2] {
        unsafe { each_half!(|h| vreinterpretq_u32_f32(self.0[h])) }
    }

    /// The numbers with these bits.
    #[inline(always)]
    pub(in crate::backend::cpu) unsafe fn from_words(words: [uint32x4_t; 2]) -> Self {
        Self(unsafe { each_half!(|h| vreinterpretq_f32_u32(words[h])) })
    }

    /// [`Lanes::load_first`]. NEON has no masked loads, and if this were inlined, the loops over a
    /// tile's rows would be too long to unroll, which would keep its sums in memory.
    #[inline(never)]
    unsafe fn load_part(src: *const f32, count: usize) -> Self {
        let mut lanes = [0.0; 8];
        unsafe {
            std::ptr::copy_nonoverlapping(src, lanes.as_mut_ptr(), count);
            Self::load(lanes.as_ptr())
        }
    }

    /// [`Lanes::store_first`]; see [`Self::load_part`].
    #[inline(never)]
    unsafe fn store_part(self, dst: *mut f32, count: usize) {
        unsafe { std::ptr::copy_nonoverlapping(self.0.as_ptr().cast(), dst, count) }
    }

    /// Words whose upper half is the lane as bf16, rounded to nearest even. NaN stays NaN.
    #[inline(always)]
    unsafe fn upper_half(self) -> [uint32x4_t; 2] {
        unsafe {
            let bits = self.to_words();
            each_half!(|h| {
                let odd = vandq_u32(vshrq_n_u32::<16>(bits[h]), vdupq_n_u32(1));
                let nearest = vaddq_u32(bits[h], vaddq_u32(odd, vdupq_n_u32(0x7fff)));
                let quiet = vorrq_u32(bits[h], vdupq_n_u32(0x0040_0000));
                vbslq_u32(vceqq_f32(self.0[h], self.0[h]), nearest, quiet)
            })
        }
    }
}

/// The columns of four rows.
///
/// # Safety
/// The contract of [`Lanes`].
#[inline(always)]
unsafe fn transpose_block([a, b, c, d]: [float32x4_t; 4]) -> [float32x4_t; 4] {
    // SAFETY: by this function's contract.
    unsafe {
        let left = [vzip1q_f32(a, c), vzip1q_f32(b, d)];
        let right = [vzip2q_f32(a, c), vzip2q_f32(b, d)];
        [
            vzip1q_f32(left[0], left[1]),
            vzip2q_f32(left[0], left[1]),
            vzip1q_f32(right[0], right[1]),
            vzip2q_f32(right[0], right[1]),
        ]
    }
}
