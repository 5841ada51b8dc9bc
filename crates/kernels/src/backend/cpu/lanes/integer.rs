//! Integer operations on the bits of f32 lanes, for the `grid` profile and for checksums.

#![allow(clippy::missing_safety_doc, reason = "the contract is on the trait")]
#![allow(clippy::undocumented_unsafe_blocks, reason = "each by the trait's contract alone")]

#[cfg(target_arch = "aarch64")]
use std::arch::aarch64::*;
#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::*;

#[cfg(target_arch = "x86_64")]
use super::{Avx2, Avx512};
#[cfg(target_arch = "aarch64")]
use super::{Neon, each_half};
use super::{Portable, each_lane};

/// A vector whose lanes each hold an i32, or a pair of i16. Sums wrap.
///
/// # Safety
/// The contract of every method: the implementor's instruction set is available.
pub trait IntegerLanes: Copy {
    /// Adds `x` to each i32.
    unsafe fn add_i32(self, x: i32) -> Self;
    /// Subtracts each i32 of `other`.
    unsafe fn sub_i32(self, other: Self) -> Self;
    /// Adds each i16 of `other`.
    unsafe fn add_i16(self, other: Self) -> Self;
    /// The upper 16 bits of each lane, as an integer.
    unsafe fn upper_bits(self) -> Self;
    /// Adds the squares of two lanes of `x`, as u32, to the u64 that these two lanes form.
    unsafe fn add_squares_u64(self, x: Self) -> Self;
    /// The f32 nearest to each i32.
    unsafe fn i32_to_f32(self) -> Self;
    /// Pairs of i16 from the low 16 bits of each lane of `even` and of `odd`.
    unsafe fn pair_i16(even: Self, odd: Self) -> Self;
    /// Adds the dot product of a pair of `a` and a pair of `b` to each i32. With `VNNI`, AVX2
    /// needs AVX-VNNI, and AVX-512 needs AVX-512 VNNI.
    unsafe fn add_dot_i16<const VNNI: bool>(self, a: Self, b: Self) -> Self;
}

impl IntegerLanes for Portable {
    #[inline(always)]
    unsafe fn sub_i32(self, other: Self) -> Self {
        let [a, b]: [[i32; 16]; 2] = bytemuck::cast([self.to_array(), other.to_array()]);
        Self::from_array(each_lane!(|i| f32::from_bits(a[i].wrapping_sub(b[i]) as u32)))
    }
    #[inline(always)]
    unsafe fn add_i16(self, other: Self) -> Self {
        let [mut a, b]: [[i16; 32]; 2] = bytemuck::cast([self.to_array(), other.to_array()]);
        for (a, b) in a.iter_mut().zip(b) {
            *a = a.wrapping_add(b);
        }
        Self::from_array(bytemuck::cast(a))
    }
    #[inline(always)]
    unsafe fn upper_bits(self) -> Self {
        let lanes = self.to_array();
        Self::from_array(each_lane!(|i| f32::from_bits(lanes[i].to_bits() >> 16)))
    }
    #[inline(always)]
    unsafe fn add_squares_u64(self, x: Self) -> Self {
        let mut sums: [u64; 8] = bytemuck::cast(self.to_array());
        for (i, x) in x.to_array().into_iter().enumerate() {
            let bits = u64::from(x.to_bits());
            sums[i / 2] = sums[i / 2].wrapping_add(bits.wrapping_mul(bits));
        }
        Self::from_array(bytemuck::cast(sums))
    }
    #[inline(always)]
    unsafe fn add_i32(self, x: i32) -> Self {
        let lanes = self.to_array();
        Self::from_array(each_lane!(|i| f32::from_bits(lanes[i].to_bits().wrapping_add(x as u32))))
    }
    #[inline(always)]
    unsafe fn i32_to_f32(self) -> Self {
        let lanes = self.to_array();
        Self::from_array(each_lane!(|i| lanes[i].to_bits() as i32 as f32))
    }
    #[inline(always)]
    unsafe fn pair_i16(even: Self, odd: Self) -> Self {
        let even = even.to_array();
        let odd = odd.to_array();
        Self::from_array(each_lane!(|i| {
            f32::from_bits((even[i].to_bits() & 0xffff) | (odd[i].to_bits() << 16))
        }))
    }
    // Every x86-64 has SSE2, but the compiler does not find `pmaddwd`, which is 3 times as fast.
    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    unsafe fn add_dot_i16<const VNNI: bool>(self, a: Self, b: Self) -> Self {
        unsafe {
            let arrays = [self.to_array(), a.to_array(), b.to_array()];
            let [mut sums, a, b] = std::mem::transmute::<[[f32; 16]; 3], [[__m128i; 4]; 3]>(arrays);
            for i in 0..4 {
                sums[i] = _mm_add_epi32(sums[i], _mm_madd_epi16(a[i], b[i]));
            }
            Self::from_array(std::mem::transmute::<[__m128i; 4], [f32; 16]>(sums))
        }
    }
    #[cfg(not(target_arch = "x86_64"))]
    #[inline(always)]
    unsafe fn add_dot_i16<const VNNI: bool>(self, a: Self, b: Self) -> Self {
        let sums = self.to_array();
        let a = a.to_array();
        let b = b.to_array();
        Self::from_array(each_lane!(|i| {
            let a = a[i].to_bits() as i32;
            let b = b[i].to_bits() as i32;
            let even = i32::from(a as i16).wrapping_mul(i32::from(b as i16));
            let odd = (a >> 16).wrapping_mul(b >> 16);
            f32::from_bits(sums[i].to_bits().wrapping_add(even.wrapping_add(odd) as u32))
        }))
    }
}

#[cfg(target_arch = "x86_64")]
impl IntegerLanes for Avx2 {
    #[inline(always)]
    unsafe fn sub_i32(self, other: Self) -> Self {
        unsafe {
            let lanes = _mm256_sub_epi32(_mm256_castps_si256(self.0), _mm256_castps_si256(other.0));
            Self(_mm256_castsi256_ps(lanes))
        }
    }
    #[inline(always)]
    unsafe fn add_i16(self, other: Self) -> Self {
        unsafe {
            let lanes = _mm256_add_epi16(_mm256_castps_si256(self.0), _mm256_castps_si256(other.0));
            Self(_mm256_castsi256_ps(lanes))
        }
    }
    #[inline(always)]
    unsafe fn upper_bits(self) -> Self {
        Self(unsafe { _mm256_castsi256_ps(_mm256_srli_epi32::<16>(_mm256_castps_si256(self.0))) })
    }
    #[inline(always)]
    unsafe fn add_squares_u64(self, x: Self) -> Self {
        unsafe {
            let even = _mm256_castps_si256(x.0);
            let odd = _mm256_srli_epi64::<32>(even);
            let squares =
                _mm256_add_epi64(_mm256_mul_epu32(even, even), _mm256_mul_epu32(odd, odd));
            Self(_mm256_castsi256_ps(_mm256_add_epi64(_mm256_castps_si256(self.0), squares)))
        }
    }
    #[inline(always)]
    unsafe fn add_i32(self, x: i32) -> Self {
        unsafe {
            let sums = _mm256_add_epi32(_mm256_castps_si256(self.0), _mm256_set1_epi32(x));
            Self(_mm256_castsi256_ps(sums))
        }
    }
    #[inline(always)]
    unsafe fn i32_to_f32(self) -> Self {
        Self(unsafe { _mm256_cvtepi32_ps(_mm256_castps_si256(self.0)) })
    }
    #[inline(always)]
    unsafe fn pair_i16(even: Self, odd: Self) -> Self {
        unsafe {
            let odd = _mm256_slli_epi32::<16>(_mm256_castps_si256(odd.0));
            Self(_mm256_castsi256_ps(_mm256_blend_epi16::<0xaa>(_mm256_castps_si256(even.0), odd)))
        }
    }
    #[inline(always)]
    unsafe fn add_dot_i16<const VNNI: bool>(self, a: Self, b: Self) -> Self {
        unsafe {
            let sums = _mm256_castps_si256(self.0);
            let a = _mm256_castps_si256(a.0);
            let b = _mm256_castps_si256(b.0);
            Self(_mm256_castsi256_ps(if VNNI {
                vpdpwssd_256(sums, a, b)
            } else {
                _mm256_add_epi32(sums, _mm256_madd_epi16(a, b))
            }))
        }
    }
}

/// Like [`vpdpwssd_512`]. Without `{vex}`, the assembler would choose the encoding of AVX-512.
#[cfg(target_arch = "x86_64")]
#[inline]
#[target_feature(enable = "avx2,avxvnni")]
fn vpdpwssd_256(mut sums: __m256i, a: __m256i, b: __m256i) -> __m256i {
    unsafe {
        std::arch::asm!(
            "{{vex}} vpdpwssd {}, {}, {}",
            inout(ymm_reg) sums,
            in(ymm_reg) a,
            in(ymm_reg) b,
            options(pure, nomem, nostack, preserves_flags)
        );
    }
    sums
}

#[cfg(target_arch = "x86_64")]
impl IntegerLanes for Avx512 {
    #[inline(always)]
    unsafe fn sub_i32(self, other: Self) -> Self {
        unsafe {
            let lanes = _mm512_sub_epi32(_mm512_castps_si512(self.0), _mm512_castps_si512(other.0));
            Self(_mm512_castsi512_ps(lanes))
        }
    }
    #[inline(always)]
    unsafe fn add_i16(self, other: Self) -> Self {
        unsafe {
            let lanes = _mm512_add_epi16(_mm512_castps_si512(self.0), _mm512_castps_si512(other.0));
            Self(_mm512_castsi512_ps(lanes))
        }
    }
    #[inline(always)]
    unsafe fn upper_bits(self) -> Self {
        Self(unsafe { _mm512_castsi512_ps(_mm512_srli_epi32::<16>(_mm512_castps_si512(self.0))) })
    }
    #[inline(always)]
    unsafe fn add_squares_u64(self, x: Self) -> Self {
        unsafe {
            let even = _mm512_castps_si512(x.0);
            let odd = _mm512_srli_epi64::<32>(even);
            let squares =
                _mm512_add_epi64(_mm512_mul_epu32(even, even), _mm512_mul_epu32(odd, odd));
            Self(_mm512_castsi512_ps(_mm512_add_epi64(_mm512_castps_si512(self.0), squares)))
        }
    }
    #[inline(always)]
    unsafe fn add_i32(self, x: i32) -> Self {
        unsafe {
            let sums = _mm512_add_epi32(_mm512_castps_si512(self.0), _mm512_set1_epi32(x));
            Self(_mm512_castsi512_ps(sums))
        }
    }
    #[inline(always)]
    unsafe fn i32_to_f32(self) -> Self {
        Self(unsafe { _mm512_cvtepi32_ps(_mm512_castps_si512(self.0)) })
    }
    #[inline(always)]
    unsafe fn pair_i16(even: Self, odd: Self) -> Self {
        unsafe {
            let even = _mm512_castps_si512(even.0);
            let odd = _mm512_slli_epi32::<16>(_mm512_castps_si512(odd.0));
            // `even & 0xffff | odd`. For a blend, the compiler would reload the mask each time.
            let low = _mm512_set1_epi32(0xffff);
            Self(_mm512_castsi512_ps(_mm512_ternarylogic_epi32::<0xea>(even, low, odd)))
        }
    }
    #[inline(always)]
    unsafe fn add_dot_i16<const VNNI: bool>(self, a: Self, b: Self) -> Self {
        unsafe {
            let sums = _mm512_castps_si512(self.0);
            let a = _mm512_castps_si512(a.0);
            let b = _mm512_castps_si512(b.0);
            Self(_mm512_castsi512_ps(if VNNI {
                vpdpwssd_512(sums, a, b)
            } else {
                _mm512_add_epi32(sums, _mm512_madd_epi16(a, b))
            }))
        }
    }
}

/// Unlike the intrinsic, this is always one instruction on registers, which tests can emulate.
#[cfg(target_arch = "x86_64")]
#[inline]
#[target_feature(enable = "avx512f,avx512vnni")]
fn vpdpwssd_512(mut sums: __m512i, a: __m512i, b: __m512i) -> __m512i {
    unsafe {
        std::arch::asm!(
            "vpdpwssd {}, {}, {}",
            inout(zmm_reg) sums,
            in(zmm_reg) a,
            in(zmm_reg) b,
            options(pure, nomem, nostack, preserves_flags)
        );
    }
    sums
}

#[cfg(target_arch = "aarch64")]
impl IntegerLanes for Neon {
    #[inline(always)]
    unsafe fn sub_i32(self, other: Self) -> Self {
        unsafe {
            Self::from_words(each_half!(|h| vsubq_u32(self.to_words()[h], other.to_words()[h])))
        }
    }
    #[inline(always)]
    unsafe fn add_i16(self, other: Self) -> Self {
        unsafe {
            let a = each_half!(|h| vreinterpretq_s16_f32(self.0[h]));
            let b = each_half!(|h| vreinterpretq_s16_f32(other.0[h]));
            Self(each_half!(|h| vreinterpretq_f32_s16(vaddq_s16(a[h], b[h]))))
        }
    }
    #[inline(always)]
    unsafe fn upper_bits(self) -> Self {
        unsafe { Self::from_words(each_half!(|h| vshrq_n_u32::<16>(self.to_words()[h]))) }
    }
    #[inline(always)]
    unsafe fn add_squares_u64(self, x: Self) -> Self {
        unsafe {
            let x = x.to_words();
            Self(each_half!(|h| {
                let low = vget_low_u32(x[h]);
                let sums = vmlal_u32(vreinterpretq_u64_f32(self.0[h]), low, low);
                vreinterpretq_f32_u64(vmlal_high_u32(sums, x[h], x[h]))
            }))
        }
    }
    #[inline(always)]
    unsafe fn add_i32(self, x: i32) -> Self {
        unsafe {
            let lanes = each_half!(|h| vreinterpretq_s32_f32(self.0[h]));
            Self(each_half!(|h| vreinterpretq_f32_s32(vaddq_s32(lanes[h], vdupq_n_s32(x)))))
        }
    }
    #[inline(always)]
    unsafe fn i32_to_f32(self) -> Self {
        Self(unsafe { each_half!(|h| vcvtq_f32_s32(vreinterpretq_s32_f32(self.0[h]))) })
    }
    #[inline(always)]
    unsafe fn pair_i16(even: Self, odd: Self) -> Self {
        unsafe {
            let even = each_half!(|h| vreinterpretq_s16_f32(even.0[h]));
            let odd = each_half!(|h| vreinterpretq_s16_f32(odd.0[h]));
            Self(each_half!(|h| vreinterpretq_f32_s16(vtrn1q_s16(even[h], odd[h]))))
        }
    }
    #[inline(always)]
    unsafe fn add_dot_i16<const VNNI: bool>(self, a: Self, b: Self) -> Self {
        unsafe {
            let [mut low, mut high] = each_half!(|h| vreinterpretq_s32_f32(self.0[h]));
            let a = each_half!(|h| vreinterpretq_s16_f32(a.0[h]));
            let b = each_half!(|h| vreinterpretq_s16_f32(b.0[h]));
            // The even elements of all eight lanes, then the odd ones.
            let a = [vuzp1q_s16(a[0], a[1]), vuzp2q_s16(a[0], a[1])];
            let b = [vuzp1q_s16(b[0], b[1]), vuzp2q_s16(b[0], b[1])];
            each_half!(|h| {
                low = vmlal_s16(low, vget_low_s16(a[h]), vget_low_s16(b[h]));
                high = vmlal_high_s16(high, a[h], b[h]);
            });
            Self([vreinterpretq_f32_s32(low), vreinterpretq_f32_s32(high)])
        }
    }
}
