//! The integer matmul of two packed groups. Its sums are exact, so no tiling affects results.

#![allow(clippy::needless_range_loop, reason = "only LTO would inline `zip`")]

use std::marker::PhantomData;
use std::ops::Range;

use super::pack::{PANEL, PackedGroup};
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::ops::matmul::AccumulatorInit;

/// Exclusive access to a block of f32 accumulators.
pub(super) struct Accumulators<'a> {
    first: *mut f32,
    shape: [usize; 2],
    stride: usize,
    _owner: PhantomData<&'a mut [f32]>,
}

impl<'a> Accumulators<'a> {
    /// All of `data`, in rows of `stride` elements.
    pub fn new(data: &'a mut [f32], stride: usize) -> Self {
        let shape = [data.len() / stride, stride];
        Self { first: data.as_mut_ptr(), shape, stride, _owner: PhantomData }
    }

    /// A block of `matrix`.
    ///
    /// # Safety
    /// Nothing else uses these elements meanwhile.
    pub unsafe fn within(
        matrix: &'a SharedMatrix<'_>,
        rows: &Range<usize>,
        columns: &Range<usize>,
    ) -> Self {
        let first = matrix.tile((rows.start, rows.len()), (columns.start, columns.len()));
        let shape = [rows.len(), columns.len()];
        Self { first, shape, stride: matrix.width(), _owner: PhantomData }
    }
}

/// `out[i][j] = start + a[i] · b[j]` for all lines. The shorter group counts as padded with zeros.
pub(super) fn multiply(
    level: SimdLevel,
    a: PackedGroup<'_>,
    b: PackedGroup<'_>,
    out: Accumulators<'_>,
    start: AccumulatorInit,
) {
    assert!(a.lines <= out.shape[0] && b.lines <= out.shape[1], "the product fits its output");
    let product = &Product { a, b, out, accumulates: start == AccumulatorInit::Existing };
    #[cfg(target_arch = "x86_64")]
    if level.has_vnni() {
        // SAFETY: the features were detected, and the product fits.
        return unsafe { with_vnni(product) };
    }
    at_level!(level, without_vnni(product: &Product<'_>));
}

/// A product that fits its output.
struct Product<'a> {
    a: PackedGroup<'a>,
    b: PackedGroup<'a>,
    out: Accumulators<'a>,
    accumulates: bool,
}

/// # Safety
/// The CPU has these features.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma,avx512f,avx512bw,avx512dq,avx512vl,avx512vnni")]
unsafe fn with_vnni(product: &Product<'_>) {
    // SAFETY: by this function's contract.
    unsafe { product.run::<crate::backend::cpu::lanes::Avx512, true>() }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn without_vnni<V: Lanes>(product: &Product<'_>) {
    // SAFETY: by this function's contract.
    unsafe { product.run::<V, false>() }
}

impl Product<'_> {
    /// # Safety
    /// `V`'s instruction set is available, and VNNI if it is asked for.
    #[inline(always)]
    unsafe fn run<V: Lanes, const VNNI: bool>(&self) {
        // SAFETY: by this function's contract. The sums take half the registers.
        unsafe {
            if const { V::LEN == 16 } {
                self.tiles::<V, VNNI, 8>()
            } else {
                self.tiles::<V, VNNI, 4>()
            }
        }
    }

    /// Computes tiles of `ROWS` rows by two vectors.
    ///
    /// # Safety
    /// As [`Self::run`]. `ROWS` divides `V::LEN`.
    #[inline(always)]
    unsafe fn tiles<V: Lanes, const VNNI: bool, const ROWS: usize>(&self) {
        let Self { a, b, .. } = self;
        let depth = 1 + a.pairs.min(b.pairs);
        for j in 0..b.lines.div_ceil(2 * V::LEN) {
            let column = j * 2 * V::LEN;
            let has_second = column + V::LEN < b.lines;
            let second = if has_second { column + V::LEN } else { column };
            let right = [&b.panel(column)[..depth], &b.panel(second)[..depth]];
            for i in 0..a.lines.div_ceil(ROWS) {
                let row = i * ROWS;
                let left = &a.panel(row)[..depth];
                // SAFETY: by this function's contract; prefetching is harmless anywhere.
                unsafe {
                    let mut out = self.out.first.wrapping_add(row * self.out.stride + column);
                    for _ in 0..ROWS {
                        V::prefetch(out);
                        V::prefetch(out.wrapping_add(V::LEN));
                        out = out.wrapping_add(self.out.stride);
                    }
                    let mut sums = [[V::splat(0.0); ROWS]; 2];
                    for q in 1..depth {
                        let y0 = V::load(right[0][q][column % PANEL..].as_ptr());
                        let y1 = V::load(right[1][q][second % PANEL..].as_ptr());
                        for r in 0..ROWS {
                            let x = V::splat(left[q][row % PANEL + r]);
                            sums[0][r] = sums[0][r].add_dot_i16::<VNNI>(x, y0);
                            sums[1][r] = sums[1][r].add_dot_i16::<VNNI>(x, y1);
                        }
                    }
                    let steps = &left[0][row % PANEL..][..ROWS];
                    self.store(sums[0], steps, &right[0][0][column % PANEL..], row, column);
                    if has_second {
                        self.store(sums[1], steps, &right[1][0][second % PANEL..], row, second);
                    }
                }
            }
        }
    }

    /// Scales integer `sums` by their steps, and adds them to the outputs from (`row`, `column`).
    ///
    /// # Safety
    /// `V`'s instruction set is available. That output exists, and `column_steps` has a vector.
    #[inline(always)]
    unsafe fn store<V: Lanes, const ROWS: usize>(
        &self,
        sums: [V; ROWS],
        row_steps: &[f32],
        column_steps: &[f32],
        row: usize,
        column: usize,
    ) {
        let rows = ROWS.min(self.a.lines - row);
        let count = V::LEN.min(self.b.lines - column);
        // SAFETY: by this function's contract, and because the product fits its output.
        unsafe {
            let zero = V::splat(0.0);
            let column_steps = V::load(column_steps.as_ptr());
            let mut at = self.out.first.add(row * self.out.stride + column);
            if rows == ROWS && count == V::LEN {
                for r in 0..ROWS {
                    let old = if self.accumulates { V::load(at) } else { zero };
                    let unit = column_steps.mul(V::splat(row_steps[r]));
                    sums[r].i32_to_f32().fma(unit, old).store(at);
                    at = at.wrapping_add(self.out.stride);
                }
                return;
            }
            // A copy, because a variable index would keep `sums` out of the registers.
            let mut converted = [zero; ROWS];
            for r in 0..ROWS {
                converted[r] = sums[r].i32_to_f32();
            }
            for r in 0..rows {
                let old = if self.accumulates { V::load_first(at, count) } else { zero };
                let unit = column_steps.mul(V::splat(row_steps[r]));
                converted[r].fma(unit, old).store_first(at, count);
                at = at.wrapping_add(self.out.stride);
            }
        }
    }
}
