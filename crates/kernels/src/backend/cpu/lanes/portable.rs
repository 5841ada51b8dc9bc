//! Vectors in plain Rust: the level that runs on every CPU.

use half::bf16;

use super::Lanes;

/// 16 lanes in plain Rust.
#[derive(Clone, Copy)]
pub struct Portable([f32; 16]);

impl Portable {
    #[inline(always)]
    pub(in crate::backend::cpu) fn from_array(lanes: [f32; 16]) -> Self {
        Self(lanes)
    }

    #[inline(always)]
    pub(in crate::backend::cpu) fn to_array(self) -> [f32; 16] {
        self.0
    }
}

/// Builds a lane array. The closures of `from_fn` and `map` are not inlined in dev builds.
macro_rules! each_lane {
    (|$i:ident| $value:expr) => {{
        let mut lanes = [Default::default(); 16];
        for $i in 0..16 {
            lanes[$i] = $value;
        }
        lanes
    }};
}
pub(in crate::backend::cpu) use each_lane;

macro_rules! portable_binary {
    ($($name:ident => |$a:ident, $b:ident| $value:expr;)*) => {$(
        #[inline(always)]
        unsafe fn $name(self, rhs: Self) -> Self {
            Self(each_lane!(|i| { let ($a, $b) = (self.0[i], rhs.0[i]); $value }))
        }
    )*};
}

#[allow(clippy::missing_safety_doc, reason = "see the trait")]
impl Lanes for Portable {
    const LEN: usize = 16;
    #[inline(always)]
    unsafe fn splat(x: f32) -> Self {
        Self([x; 16])
    }
    #[inline(always)]
    unsafe fn load(src: *const f32) -> Self {
        // SAFETY: 16 readable elements by the trait's contract.
        Self(unsafe { src.cast::<[f32; 16]>().read_unaligned() })
    }
    #[inline(always)]
    unsafe fn load_first(src: *const f32, count: usize) -> Self {
        let mut a = [0.0; 16];
        // SAFETY: `count` readable elements by the trait's contract.
        unsafe { std::ptr::copy_nonoverlapping(src, a.as_mut_ptr(), count) };
        Self(a)
    }
    #[inline(always)]
    unsafe fn store(self, dst: *mut f32) {
        // SAFETY: 16 writable elements by the trait's contract.
        unsafe { dst.cast::<[f32; 16]>().write_unaligned(self.0) }
    }
    #[inline(always)]
    unsafe fn store_first(self, dst: *mut f32, count: usize) {
        // SAFETY: `count` writable elements by the trait's contract.
        unsafe { std::ptr::copy_nonoverlapping(self.0.as_ptr(), dst, count) }
    }
    #[inline(always)]
    unsafe fn stream(self, dst: *mut f32) {
        // SAFETY: as `store`.
        unsafe { self.store(dst) }
    }
    portable_binary! {
        add => |a, b| a + b;
        sub => |a, b| a - b;
        mul => |a, b| a * b;
        div => |a, b| a / b;
        max => |a, b| if a > b { a } else { b };
    }
    // This level is only a fallback, and inlining its FMAs into every unrolled loop produces
    // functions of 200 kB that are slow to compile.
    #[inline(never)]
    unsafe fn fma(self, a: Self, b: Self) -> Self {
        let (sums, are_certain) = fma_in_f64(&self.0, &a.0, &b.0);
        match are_certain {
            true => Self(sums),
            false => Self(each_lane!(|i| self.0[i].mul_add(a.0[i], b.0[i]))),
        }
    }
    #[inline(always)]
    unsafe fn add_product(self, a: Self, b: Self) -> Self {
        Self(each_lane!(|i| self.0[i] + a.0[i] * b.0[i]))
    }
    #[inline(always)]
    unsafe fn sqrt(self) -> Self {
        Self(each_lane!(|i| self.0[i].sqrt()))
    }
    #[inline(always)]
    unsafe fn select_less(a: Self, b: Self, yes: Self, no: Self) -> Self {
        Self(each_lane!(|i| if a.0[i] < b.0[i] { yes.0[i] } else { no.0[i] }))
    }
    #[inline(always)]
    unsafe fn exponent_of_shifted(self) -> Self {
        Self(each_lane!(|i| {
            f32::from_bits((self.0[i].to_bits() << 23).wrapping_add(1.0f32.to_bits()))
        }))
    }
    #[inline(always)]
    unsafe fn butterfly(self) -> f32 {
        let mut a = self.0;
        let mut width = 16;
        while width > 1 {
            width /= 2;
            for i in 0..width {
                a[i] += a[i + width];
            }
        }
        a[0]
    }
    #[inline(always)]
    unsafe fn max_lane(self) -> f32 {
        self.0.iter().fold(f32::NEG_INFINITY, |m, &x| if m > x { m } else { x })
    }
    #[inline(always)]
    unsafe fn first(self) -> f32 {
        self.0[0]
    }
    #[inline(always)]
    unsafe fn nearest_bf16(self) -> Self {
        Self(each_lane!(|i| f32::from_bits(upper_half(self.0[i]) & 0xffff_0000)))
    }
    #[inline(always)]
    unsafe fn load_bf16(src: *const bf16) -> Self {
        // SAFETY: 16 readable elements by the trait's contract.
        let x = unsafe { src.cast::<[bf16; 16]>().read_unaligned() };
        Self(each_lane!(|i| f32::from_bits(u32::from(x[i].to_bits()) << 16)))
    }
    #[inline(always)]
    unsafe fn odd_mask() -> Self {
        Self([f32::from_bits(0xffff_0000); 16])
    }
    #[inline(always)]
    unsafe fn load_pairs(src: *const u32, _: Self) -> [Self; 2] {
        // SAFETY: 16 readable pairs by the trait's contract.
        let pairs = unsafe { src.cast::<[u32; 16]>().read_unaligned() };
        [
            Self(each_lane!(|i| f32::from_bits(pairs[i] << 16))),
            Self(each_lane!(|i| f32::from_bits(pairs[i] & 0xffff_0000))),
        ]
    }
    #[inline(always)]
    unsafe fn store_pairs(even: Self, odd: Self, dst: *mut u32) {
        let pairs: [u32; 16] = each_lane!(|i| even.0[i].to_bits() >> 16 | odd.0[i].to_bits());
        // SAFETY: 16 writable pairs by the trait's contract.
        unsafe { dst.cast::<[u32; 16]>().write_unaligned(pairs) }
    }
    #[inline(always)]
    unsafe fn load_bf16_first(src: *const bf16, count: usize) -> Self {
        let mut a = [bf16::ZERO; 16];
        // SAFETY: `count` readable elements by the trait's contract; 16 in the array.
        unsafe {
            std::ptr::copy_nonoverlapping(src, a.as_mut_ptr(), count);
            Self::load_bf16(a.as_ptr())
        }
    }
    #[inline(always)]
    unsafe fn store_bf16(self, dst: *mut bf16) {
        let x = each_lane!(|i| bf16::from_bits((upper_half(self.0[i]) >> 16) as u16));
        // SAFETY: 16 writable elements by the trait's contract.
        unsafe { dst.cast::<[bf16; 16]>().write_unaligned(x) }
    }
    #[inline(always)]
    unsafe fn store_bf16_first(self, dst: *mut bf16, count: usize) {
        let x = each_lane!(|i| bf16::from_bits((upper_half(self.0[i]) >> 16) as u16));
        // SAFETY: `count` writable elements by the trait's contract.
        unsafe { std::ptr::copy_nonoverlapping(x.as_ptr(), dst, count) }
    }
    #[inline(always)]
    unsafe fn transpose(
        src: *const f32,
        src_stride: usize,
        (rows, columns): (usize, usize),
        dst: *mut f32,
        dst_stride: usize,
    ) {
        for c in 0..columns {
            for r in 0..16 {
                // SAFETY: rows and columns are those of the trait's contract.
                unsafe {
                    let x = if r < rows { *src.add(r * src_stride + c) } else { 0.0 };
                    *dst.add(c * dst_stride + r) = x;
                }
            }
        }
    }
}

/// Lane-wise `x * a + b`, and whether all lanes match [`f32::mul_add`] bitwise. Without FMA
/// instructions, `mul_add` is a call per lane and ten times slower.
///
/// The product is exact in f64. Double rounding (to 53 bits, then 24) can only differ where the
/// first rounding yields a tie, or where a tiny result has fewer bits.
#[inline(always)]
fn fma_in_f64(x: &[f32; 16], a: &[f32; 16], b: &[f32; 16]) -> ([f32; 16], bool) {
    if cfg!(target_arch = "aarch64") {
        // `mul_add` is an instruction there.
        return ([0.0; 16], false);
    }
    let mut sums = [0.0; 16];
    let mut uncertain = 0;
    for i in 0..16 {
        let sum = f64::from(x[i]) * f64::from(a[i]) + f64::from(b[i]);
        let is_tie = sum.to_bits() & 0x1fff_ffff == 0x1000_0000;
        // NaN is not large either.
        let is_large = sum.abs() > 4.0 * f64::from(f32::MIN_POSITIVE);
        uncertain |= u32::from(is_tie | !(is_large | (sum == 0.0)));
        sums[i] = sum as f32;
    }
    (sums, uncertain == 0)
}

/// Bits whose upper half is `x` as bf16, rounded to nearest even. NaN stays NaN. Branch-free, so it
/// vectorizes.
#[inline(always)]
fn upper_half(x: f32) -> u32 {
    let bits = x.to_bits();
    let nearest = bits.wrapping_add(0x7fff + ((bits >> 16) & 1));
    if x.is_nan() { bits | 0x0040_0000 } else { nearest }
}
