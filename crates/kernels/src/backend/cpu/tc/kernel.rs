//! Chains of tensor-core sums over packed factors, for `MR` rows by two vectors of outputs.
//!
//! The sum of a group is computed with f32 and integer vectors. `M` is the largest exponent field
//! among the group's products and the accumulator. The field of a product is the sum of two fields,
//! so it is the exponent + 254. The unit of the sum is `2^(M - 254 - F)`. All terms times `2^(F +
//! 254 - M)` are below 2^27. So a conversion to integers truncates them, and the sum of sixteen
//! fits 31 bits.
//!
//! This fast path fails in the following cases, which are detected and recomputed in integers
//! ([`redo_in_integers`]):
//!
//! * Units below 2^-126 (all terms below 2^-100): a product could lose bits in f32, or the result
//!   could be subnormal. Groups that have only zeros belong here, and are fast.
//! * A sum of 2^31 units or more.
//! * Factors of 2^F or more, infinities and NaN. This is checked for each row and panel before the
//!   computation.
//!
//! The definition ignores the exponents of zeros, but here a zero has the field 1. With a factor
//! below 2^F, such a product can be the largest only if the unit is below 2^-126. Products below
//! 2^2F also cannot overflow a chain.
//!
//! Speed: sixteen products take five operations each (two multiplications, a conversion, an
//! addition, and half of an addition and of a maximum of exponents), and a group about fifteen: six
//! per product. Zen 4 runs two 512-bit operations per cycle. This gives at most 10.7 FLOP per
//! cycle, or 40 GFLOP/s at 3.7 GHz. The loop reaches 32, and 22 with AVX2.

use half::bf16;

use super::lanes::TensorCoreLanes;
use super::sum;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::ops::TensorCore;

/// Rows of a left operand: bf16 numbers kept as f32, and their exponent fields.
#[derive(Clone, Copy)]
pub(super) struct Left<'a> {
    /// Element `(row, k)` is at `row * stride + k`.
    pub data: &'a [f32],
    /// The exponent fields, in the same order and twice per word.
    pub fields: &'a [u32],
    /// Row stride.
    pub stride: usize,
    /// The largest exponent field of each row.
    pub largest: &'a [u32],
}

/// A panel of a right operand, `2·LEN` columns.
#[derive(Clone, Copy)]
pub(super) struct Right<'a> {
    /// `(k, 2·LEN)`, bf16 kept as f32.
    pub data: &'a [f32],
    /// `(k, LEN)`: the fields of columns `j` in the lower halves, and of `j + LEN` in the upper
    /// ones.
    pub fields: &'a [u32],
    /// The largest exponent field of the panel.
    pub largest: u32,
}

/// One chain for each row of `left` and each column of `right`.
pub(super) struct Chains<'a> {
    pub core: TensorCore,
    pub left: Left<'a>,
    pub right: Right<'a>,
    /// Number of products in a chain, a multiple of the group.
    pub k: usize,
    /// Whether to accumulate into the output instead of starting at 0.
    pub load: bool,
}

impl Chains<'_> {
    /// Writes to `out`. Its rows have `2·LEN` values and are `stride` apart.
    pub fn run(&self, level: SimdLevel, out: &mut [f32], stride: usize) {
        let chains = self;
        at_level!(level, run(chains: &Chains<'_>, out: &mut [f32], stride: usize));
    }

    /// Checks the sizes of the factors, of which there is at least one row, and of the output.
    fn assert_sizes(&self, width: usize, out: usize, stride: usize) {
        let Self { left, right, k, core, .. } = self;
        let last = left.largest.len() - 1;
        assert!(left.data.len() >= last * left.stride + k, "left factor");
        assert!(right.data.len() >= k * width, "right factor");
        assert!(stride >= width && out >= last * stride + width, "output");
        assert!(k.is_multiple_of(core.group()), "whole groups");
    }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn run<V: TensorCoreLanes>(chains: &Chains<'_>, out: &mut [f32], stride: usize) {
    let Chains { left, right, k, core, .. } = chains;
    let rows = left.largest.len();
    let width = 2 * V::LEN;
    if rows == 0 {
        return;
    }
    let last = (rows - 1) * left.stride + k;
    chains.assert_sizes(width, out.len(), stride);
    assert!(left.fields.len() >= last && right.fields.len() >= k * V::LEN, "exponent fields");
    // SAFETY: the instruction set is available, and the sizes were checked above.
    unsafe {
        match core {
            TensorCore::Hopper => {
                all_rows::<V, { HOPPER.group() }, { HOPPER.fraction_bits() }>(chains, out, stride);
            }
            TensorCore::Ampere => {
                all_rows::<V, { AMPERE.group() }, { AMPERE.fraction_bits() }>(chains, out, stride);
            }
        }
    }
}

/// All rows, with `G` products in a group and `F` fraction bits.
///
/// # Safety
/// `V`'s instruction set is available; `run` has checked the sizes.
#[inline(always)]
unsafe fn all_rows<V: TensorCoreLanes, const G: usize, const F: u32>(
    chains: &Chains<'_>,
    out: &mut [f32],
    stride: usize,
) {
    let rows = chains.left.largest.len();
    let mut row = 0;
    // SAFETY: rows below `rows`.
    unsafe {
        while row + 2 <= rows && V::LEN == 16 {
            tile::<V, G, F, 2>(chains, row, out, stride);
            row += 2;
        }
        while row < rows {
            tile::<V, G, F, 1>(chains, row, out, stride);
            row += 1;
        }
    }
}

/// `MR` rows from `row` on, with `G` and `F` as in [`all_rows`].
///
/// # Safety
/// `V`'s instruction set is available; `run` has checked the sizes; there are `MR` rows.
#[inline(always)]
unsafe fn tile<V: TensorCoreLanes, const G: usize, const F: u32, const MR: usize>(
    chains: &Chains<'_>,
    row: usize,
    out: &mut [f32],
    stride: usize,
) {
    let Chains { left, right, .. } = chains;
    // SAFETY: all offsets are within the sizes that `run` checked.
    unsafe {
        let out = out.as_mut_ptr().add(row * stride);
        let mut c = [[V::splat(0.0); 2]; MR];
        let mut in_range = true;
        for (r, c) in c.iter_mut().enumerate() {
            in_range &= left.largest[row + r].max(right.largest) < BIAS + F;
            if chains.load {
                let out = out.add(r * stride);
                *c = [V::load(out), V::load(out.add(V::LEN))];
                for c in c {
                    in_range &= V::from_bits(c.field(V::splat_int(0))).max_lane() < MAX_START;
                }
            }
        }
        let at = row * left.stride;
        let mut a = left.data.as_ptr().add(at);
        let mut b = right.data.as_ptr();
        let mut a_fields = left.fields.as_ptr().add(at);
        let mut b_fields = right.fields.as_ptr();
        for _ in 0..chains.k / G {
            if in_range {
                let fields = largest_fields::<V, G, MR>(a_fields, left.stride, b_fields);
                group::<V, G, F, MR>(chains, a, b, fields, &mut c);
            } else {
                for (r, c) in c.iter_mut().enumerate() {
                    let before = *c;
                    for (half, c) in c.iter_mut().enumerate() {
                        let a = a.add(r * left.stride);
                        let b = b.add(half * V::LEN);
                        *c = redo_in_integers(chains.core, before[half], *c, u32::MAX, a, b);
                    }
                }
            }
            a = a.add(G);
            b = b.add(2 * V::LEN * G);
            a_fields = a_fields.add(G);
            b_fields = b_fields.add(V::LEN * G);
        }
        for (r, c) in c.iter().enumerate() {
            c[0].store(out.add(r * stride));
            c[1].store(out.add(r * stride + V::LEN));
        }
    }
}

/// The largest exponent fields of a group's products, for each row, in pairs.
///
/// # Safety
/// As [`tile`].
#[inline(always)]
unsafe fn largest_fields<V: TensorCoreLanes, const G: usize, const MR: usize>(
    a: *const u32,
    stride: usize,
    b: *const u32,
) -> [V::Int; MR] {
    // SAFETY: by this function's contract.
    unsafe {
        let mut largest = [V::splat_int(0); MR];
        for k in 0..G {
            let b = V::load_int(b.add(k * V::LEN));
            for (r, largest) in largest.iter_mut().enumerate() {
                let a = V::splat_int(*a.add(r * stride + k));
                *largest = V::max_pairs(*largest, V::add_pairs(a, b));
            }
        }
        largest
    }
}

/// Continues `c` by one group.
///
/// # Safety
/// As [`tile`].
#[inline(always)]
unsafe fn group<V: TensorCoreLanes, const G: usize, const F: u32, const MR: usize>(
    chains: &Chains<'_>,
    a: *const f32,
    b: *const f32,
    fields: [V::Int; MR],
    c: &mut [[V; 2]; MR],
) {
    // SAFETY: by this function's contract.
    unsafe {
        let stride = chains.left.stride;
        let mut largest = [[V::splat_int(0); 2]; MR];
        let mut scale = [[V::splat(0.0); 2]; MR];
        for r in 0..MR {
            largest[r] = V::fields(fields[r]);
            for h in 0..2 {
                let own = c[r][h].field(V::splat_int(BIAS << 23));
                largest[r][h] = V::max_int(largest[r][h], own);
                let bits = V::sub_int(V::splat_int((3 * BIAS + F) << 23), largest[r][h]);
                scale[r][h] = V::from_bits(bits);
            }
        }
        let mut products = [[V::splat_int(0); 2]; MR];
        for k in 0..G {
            let b = b.add(k * 2 * V::LEN);
            let b = [V::load(b), V::load(b.add(V::LEN))];
            for r in 0..MR {
                let a = V::splat(*a.add(r * stride + k));
                for h in 0..2 {
                    let cut = a.mul(b[h]).mul(scale[r][h]).truncate();
                    products[r][h] = V::add_int(products[r][h], cut);
                }
            }
        }
        for r in 0..MR {
            for h in 0..2 {
                let own = c[r][h].mul(scale[r][h]).truncate();
                let unit = V::sub_int(largest[r][h], V::splat_int((BIAS + F) << 23));
                let (mut next, lanes) = V::finish_sum(products[r][h], own, unit);
                if lanes != 0 {
                    let a = a.add(r * stride);
                    let b = b.add(h * V::LEN);
                    next = redo_in_integers(chains.core, c[r][h], next, lanes, a, b);
                }
                c[r][h] = next;
            }
        }
    }
}

/// `after`, but with `lanes` (those that exist) recomputed in integers, from `before` and one
/// group of products.
///
/// # Safety
/// As [`tile`]; `a` and `b` point to the group.
#[inline(always)]
unsafe fn redo_in_integers<V: TensorCoreLanes>(
    core: TensorCore,
    before: V,
    after: V,
    lanes: u32,
    a: *const f32,
    b: *const f32,
) -> V {
    let mut c = [0.0; 16];
    let mut sums = [0.0; 16];
    // SAFETY: by this function's contract; both arrays hold the widest vector.
    unsafe {
        before.store(c.as_mut_ptr());
        after.store(sums.as_mut_ptr());
        let a = std::slice::from_raw_parts(a, core.group());
        let b = std::slice::from_raw_parts(b, (core.group() - 1) * 2 * V::LEN + V::LEN);
        sum_in_integers::<V>(core, &c, &mut sums, lanes, a, b);
        V::load(sums.as_ptr())
    }
}

/// The sums of `lanes`: `c` plus products of `a` with columns of `b`, whose rows are two
/// vectors apart.
#[cold]
#[inline(never)]
fn sum_in_integers<V: TensorCoreLanes>(
    core: TensorCore,
    c: &[f32; 16],
    sums: &mut [f32; 16],
    lanes: u32,
    a: &[f32],
    b: &[f32],
) {
    let stride = 2 * V::LEN;
    // The common case, from padding and masks: all products and the accumulator are zero, which
    // gives +0. Zero times infinity is NaN. Magnitudes are compared as integers, which vectorizes.
    let magnitude = |x: f32| x.abs().to_bits() as i32;
    let mut nonzero = [0; 16];
    for (k, &a) in a.iter().enumerate() {
        let largest_with_zero_product = match magnitude(a) {
            0 => magnitude(f32::MAX),
            _ if a.is_finite() => 0,
            _ => -1,
        };
        for (lane, &b) in b[k * stride..][..V::LEN].iter().enumerate() {
            nonzero[lane] |= i32::from(magnitude(b) > largest_with_zero_product);
        }
    }
    let narrow = |x: f32| bf16::from_bits((x.to_bits() >> 16) as u16);
    for lane in (0..V::LEN).filter(|lane| lanes >> lane & 1 == 1) {
        sums[lane] = if nonzero[lane] == 0 && c[lane] == 0.0 {
            0.0
        } else {
            let mut factors = [bf16::ZERO; 16];
            let mut column = [bf16::ZERO; 16];
            for (k, &a) in a.iter().enumerate() {
                factors[k] = narrow(a);
                column[k] = narrow(b[k * stride + lane]);
            }
            sum::sum(core, c[lane], &factors[..a.len()], &column[..a.len()])
        };
    }
}

const HOPPER: TensorCore = TensorCore::Hopper;
const AMPERE: TensorCore = TensorCore::Ampere;

/// Bias of exponent fields.
const BIAS: u32 = 127;
/// Chains must start below this value.
const MAX_START: f32 = (1u128 << 112) as f32;
