//! One trait for f32 vectors of all instruction sets.
//!
//! Elementwise results do not depend on the vector width, nor does the order of `math::RowSum`.
//! Methods are `#[inline(always)]` without `#[target_feature]`, so that they inline into a function
//! that has the features (see `level::at_level!`). Closures do not, so write loops.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
mod integer;
#[cfg(target_arch = "aarch64")]
mod neon;
mod portable;

#[cfg(target_arch = "x86_64")]
pub use avx2::Avx2;
#[cfg(target_arch = "x86_64")]
pub use avx512::Avx512;
use half::bf16;
#[cfg(target_arch = "aarch64")]
pub use neon::Neon;
#[cfg(target_arch = "aarch64")]
pub(in crate::backend::cpu) use neon::each_half;
pub use portable::Portable;
pub(in crate::backend::cpu) use portable::each_lane;

/// A vector of f32 lanes of one instruction set.
///
/// # Safety
///
/// The contract of every method: the implementor's instruction set is available, and pointers are
/// valid for the elements that the method accesses. No alignment is needed.
#[allow(clippy::missing_safety_doc, reason = "the contract is on the trait")]
pub trait Lanes: integer::IntegerLanes {
    /// Number of lanes: 8 or 16.
    const LEN: usize;
    /// Broadcasts `x`.
    unsafe fn splat(x: f32) -> Self;
    /// Broadcasts the element at `src`, as a factor of FMAs.
    #[inline(always)]
    unsafe fn load_factor(src: *const f32) -> Self {
        // SAFETY: by the trait's contract.
        unsafe { Self::splat(*src) }
    }
    /// Loads `LEN` elements starting at `src`.
    unsafe fn load(src: *const f32) -> Self;
    /// Loads `count <= LEN` elements starting at `src`. The other lanes are zero.
    unsafe fn load_first(src: *const f32, count: usize) -> Self;
    /// Writes `LEN` elements.
    unsafe fn store(self, dst: *mut f32);
    /// Writes the first `count <= LEN` lanes.
    unsafe fn store_first(self, dst: *mut f32, count: usize);
    /// Non-temporal store of `LEN` elements. `dst` must be vector-aligned.
    unsafe fn stream(self, dst: *mut f32);
    unsafe fn add(self, rhs: Self) -> Self;
    unsafe fn sub(self, rhs: Self) -> Self;
    unsafe fn mul(self, rhs: Self) -> Self;
    /// IEEE quotient.
    unsafe fn div(self, rhs: Self) -> Self;
    /// `self * a + b`, rounded once.
    unsafe fn fma(self, a: Self, b: Self) -> Self;
    /// `self + a * b`, where rounding the product would not change the result, as when it is exact.
    /// The portable level then need not emulate an FMA.
    #[inline(always)]
    unsafe fn add_product(self, a: Self, b: Self) -> Self {
        // SAFETY: by the trait's contract.
        unsafe { a.fma(b, self) }
    }
    /// IEEE square root.
    unsafe fn sqrt(self) -> Self;
    /// `self > rhs ? self : rhs`, so `rhs` if either is NaN.
    unsafe fn max(self, rhs: Self) -> Self;
    /// `a < b ? yes : no` for every lane.
    unsafe fn select_less(a: Self, b: Self, yes: Self, no: Self) -> Self;
    /// For lanes `1.5 * 2^23 + n`: `2^n`, with n in -126..=127.
    unsafe fn exponent_of_shifted(self) -> Self;
    /// Butterfly sum of the lanes: lane l with l + LEN/2, then LEN/4, … 1.
    unsafe fn butterfly(self) -> f32;
    /// The largest lane. No lane may be NaN.
    unsafe fn max_lane(self) -> f32;
    /// Lane 0.
    unsafe fn first(self) -> f32;
    /// Rounded to bf16 (nearest even) and kept as f32. Subnormal results stay, and NaN stays NaN:
    /// `bf(x)` of docs/internals/arithmetic.md, section 16.
    unsafe fn nearest_bf16(self) -> Self;
    /// Loads and widens `LEN` elements starting at `src`.
    unsafe fn load_bf16(src: *const bf16) -> Self;
    /// Selects the odd elements for [`Self::load_pairs`]. Call it once before a loop.
    unsafe fn odd_mask() -> Self;
    /// Loads `LEN` pairs of bf16, widened: the even elements (the lower halves), then the odd ones.
    unsafe fn load_pairs(src: *const u32, odd_mask: Self) -> [Self; 2];
    /// The inverse of [`Self::load_pairs`]. All lanes must hold bf16 values.
    unsafe fn store_pairs(even: Self, odd: Self, dst: *mut u32);
    /// Loads `count <= LEN` elements starting at `src`, widened. The other lanes are zero.
    unsafe fn load_bf16_first(src: *const bf16, count: usize) -> Self;
    /// Writes `LEN` elements, rounded as in [`Self::nearest_bf16`].
    unsafe fn store_bf16(self, dst: *mut bf16);
    /// Non-temporal [`Self::store_bf16`]. `dst` must be aligned to `2·LEN` bytes.
    #[inline(always)]
    unsafe fn stream_bf16(self, dst: *mut bf16) {
        // SAFETY: by the trait's contract.
        unsafe { self.store_bf16(dst) }
    }
    /// Writes the first `count <= LEN` lanes, rounded as in [`Self::nearest_bf16`].
    unsafe fn store_bf16_first(self, dst: *mut bf16, count: usize);
    /// Transposes a block of `rows` rows by `columns` columns (both at most `LEN`). Writes
    /// `columns` rows of `LEN` elements; elements from `rows` on are zero.
    unsafe fn transpose(
        src: *const f32,
        src_stride: usize,
        extents: (usize, usize),
        dst: *mut f32,
        dst_stride: usize,
    );
    /// Prefetches the cache line at `at`, which may be any address.
    #[inline(always)]
    unsafe fn prefetch(at: *const f32) {
        let _ = at;
    }
    /// Prefetches for a loop that has reached `at`. Hardware prefetchers stop at every page, and
    /// fall behind a loop that also computes.
    #[inline(always)]
    unsafe fn prefetch_ahead<E>(at: *const E) {
        // SAFETY: by the trait's contract.
        unsafe { Self::prefetch(at.wrapping_byte_add(PREFETCH_BYTES).cast()) }
    }
}

/// A vector at any address. With debug assertions, the `loadu` and `storeu` intrinsics would copy
/// it through the stack, and check for overlap.
#[cfg(target_arch = "x86_64")]
#[repr(C, packed)]
struct Unaligned<T>(T);

/// # Safety
/// `src` has a `T`.
#[cfg(target_arch = "x86_64")]
#[inline(always)]
unsafe fn read<T: Copy>(src: *const T) -> T {
    // SAFETY: by this function's contract.
    unsafe { (*src.cast::<Unaligned<T>>()).0 }
}

/// # Safety
/// `dst` has space for a `T`.
#[cfg(target_arch = "x86_64")]
#[inline(always)]
unsafe fn write<T: Copy>(dst: *mut T, x: T) {
    // SAFETY: by this function's contract.
    unsafe { *dst.cast() = Unaligned(x) }
}

/// `rows` vectors with the first `columns` elements of each row. The rest is zero.
///
/// # Safety
/// `V`'s instruction set is available; the rows are readable.
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
#[inline(always)]
unsafe fn load_rows<V: Lanes, const N: usize>(
    src: *const f32,
    src_stride: usize,
    rows: usize,
    columns: usize,
) -> [V; N] {
    // SAFETY: by this function's contract.
    unsafe {
        let mut x = [V::splat(0.0); N];
        for (r, x) in x.iter_mut().enumerate() {
            if r < rows {
                let row = src.add(r.wrapping_mul(src_stride));
                *x = if columns == V::LEN { V::load(row) } else { V::load_first(row, columns) };
            }
        }
        x
    }
}

/// The distance of [`Lanes::prefetch_ahead`]: more than a core reads during one memory access.
const PREFETCH_BYTES: usize = 2048;

#[cfg(test)]
mod tests {
    use super::super::level::{SimdLevel, at_level};
    use super::*;

    /// Round-trips each value through bf16, `count` lanes at a time (0: whole vectors).
    ///
    /// # Safety
    /// `V`'s instruction set is available.
    #[inline(always)]
    unsafe fn there_and_back<V: Lanes>(x: &[f32], count: usize) -> (Vec<f32>, Vec<bf16>, Vec<f32>) {
        let mut rounded = vec![0.0; x.len()];
        let mut wide = vec![0.0; x.len()];
        let mut narrow = vec![bf16::ZERO; x.len()];
        let step = if count == 0 { V::LEN } else { count };
        for i in (0..x.len() / step).map(|i| i * step) {
            // SAFETY: whole steps within all three.
            unsafe {
                let at = x.as_ptr().add(i);
                let to = narrow.as_mut_ptr().add(i);
                if count == 0 {
                    V::load(at).nearest_bf16().store(rounded.as_mut_ptr().add(i));
                    V::load(at).store_bf16(to);
                    V::load_bf16(to).store(wide.as_mut_ptr().add(i));
                } else {
                    let lanes = V::load_first(at, count);
                    lanes.nearest_bf16().store_first(rounded.as_mut_ptr().add(i), count);
                    lanes.store_bf16_first(to, count);
                    let back = V::load_bf16_first(to, count);
                    back.store_first(wide.as_mut_ptr().add(i), count);
                    assert_eq!(
                        back.butterfly().is_nan(),
                        x[i..i + count].iter().any(|x| x.is_nan())
                    );
                }
            }
        }
        (rounded, narrow, wide)
    }

    #[test]
    fn bf16_conversion_matches_half_at_every_level() {
        // Ties, subnormals, infinities, NaN with payloads, and the next numbers above and below.
        let upper =
            (0..=0xffffu32).step_by(3).chain([0x7f80, 0x7f7f, 0xff80, 0x7fc0, 0, 1, 0x8000]);
        let lower = [0, 1, 0x7fff, 0x8000, 0x8001, 0xffff];
        let mut bits: Vec<u32> = upper.flat_map(|u| lower.map(|l| u << 16 | l)).collect();
        // Without infinities: two of different signs in one vector would sum to NaN.
        bits.retain(|b| b & 0x7fff_ffff < 0x7f00_0000 || b & 0x7fff_ffff > 0x7f80_0000);
        bits.resize(bits.len().next_multiple_of(16 * 3 * 5), 0);
        let x: Vec<f32> = bits.iter().map(|&b| f32::from_bits(b)).collect();
        let want: Vec<u16> = x.iter().map(|&x| bf16::from_f32(x).to_bits()).collect();
        for level in SimdLevel::available() {
            for count in [0, 1, 3, 5] {
                let x = &x[..];
                let (rounded, narrow, wide) = at_level!(
                    level,
                    there_and_back(x: &[f32], count: usize) -> (Vec<f32>, Vec<bf16>, Vec<f32>)
                );
                for (i, &want) in want.iter().enumerate() {
                    let got = [
                        rounded[i].to_bits(),
                        u32::from(narrow[i].to_bits()) << 16,
                        wide[i].to_bits(),
                    ];
                    assert_eq!(got, [u32::from(want) << 16; 3], "{level}: {:x}", bits[i]);
                }
            }
        }
    }

    /// `max`, `select_less` and `fma` of three numbers.
    ///
    /// # Safety
    /// `V`'s instruction set is available.
    #[inline(always)]
    unsafe fn combine<V: Lanes>(numbers: &[f32; 3], out: &mut [f32; 3]) {
        // SAFETY: by this function's contract.
        unsafe {
            let x = V::splat(numbers[0]);
            let a = V::splat(numbers[1]);
            let b = V::splat(numbers[2]);
            *out = [x.max(a).first(), V::select_less(x, a, b, a).first(), x.fma(a, b).first()];
        }
    }

    /// Where instruction sets differ: zeros, NaN, subnormals, overflow, and sums that round to the
    /// smallest normal number from below.
    #[test]
    fn special_values_are_the_same_at_every_level() {
        let tiny = f32::MIN_POSITIVE;
        let below_one = 1.0 - f32::EPSILON / 2.0;
        let half_ulp = f32::EPSILON / 4.0;
        let magnitudes = [
            [0.0, tiny / 2.0, tiny, tiny.next_up(), 2.0 * tiny, f32::MAX, f32::INFINITY, f32::NAN],
            [half_ulp / 2.0, half_ulp, half_ulp.next_up(), 0.5, below_one, 1.0, 1.5, 2.0],
        ];
        let all: Vec<f32> = magnitudes.as_flattened().iter().flat_map(|&x| [x, -x]).collect();
        let n = all.len();
        let bits = |x: f32| if x.is_nan() { u32::MAX } else { x.to_bits() };
        for level in SimdLevel::available() {
            for i in 0..n * n * n {
                let numbers @ &[x, a, b] = &[all[i % n], all[i / n % n], all[i / n / n]];
                let out = &mut [0.0; 3];
                at_level!(level, combine(numbers: &[f32; 3], out: &mut [f32; 3]));
                let want = [if x > a { x } else { a }, if x < a { b } else { a }, x.mul_add(a, b)];
                assert_eq!(out.map(bits), want.map(bits), "{level}: {numbers:?}");
            }
        }
    }
}
