//! The matmul of two packed groups. Its sums are exact, so no tiling affects results.

#![allow(clippy::needless_range_loop, reason = "only LTO would inline `zip`")]

use std::marker::PhantomData;
use std::ops::Range;

use super::layout::{OperandSide, PANEL, PackedGroup, PanelRow, UNROLL};
use crate::backend::cpu::lanes::Lanes;
#[cfg(target_arch = "x86_64")]
use crate::backend::cpu::level::Isa;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::matmul::prefetch::Prefetcher;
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

    /// The address of an accumulator, and the distance between rows.
    #[inline(always)]
    pub fn at(&self, row: usize, column: usize) -> (*mut f32, usize) {
        (self.first.wrapping_add(row * self.stride + column), self.stride)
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
    multiply_prefetching(level, a, b, out, start, Prefetcher::default());
}

/// [`multiply`], which advances `next` at least once for every [`TURN_OUTPUTS`] outputs.
pub(super) fn multiply_prefetching(
    level: SimdLevel,
    a: PackedGroup<'_>,
    b: PackedGroup<'_>,
    out: Accumulators<'_>,
    start: AccumulatorInit,
    next: Prefetcher,
) {
    assert!(a.side == OperandSide::Left && b.side == OperandSide::Right, "the layouts");
    assert!(a.lines <= out.shape[0] && b.lines <= out.shape[1], "the product fits its output");
    let product =
        &GroupProduct { a, b, out, accumulates: start == AccumulatorInit::Existing, next };
    #[cfg(target_arch = "x86_64")]
    if level.has_amx() {
        return super::amx::multiply(level, product);
    } else if level.has_vnni() {
        // SAFETY: the features were detected, and the product fits.
        return unsafe { with_vnni(product) };
    }
    let first_column = match level.0 {
        #[cfg(target_arch = "x86_64")]
        // SAFETY: the features were detected.
        Isa::Avx2 if a.lines >= PANEL => unsafe { super::avx2::multiply_whole_tiles(product) },
        _ => 0,
    };
    at_level!(level, without_vnni(product: &GroupProduct<'_>, first_column: usize));
}

/// A product that fits its output.
pub(super) struct GroupProduct<'a> {
    pub a: PackedGroup<'a>,
    pub b: PackedGroup<'a>,
    pub out: Accumulators<'a>,
    pub accumulates: bool,
    pub next: Prefetcher,
}

/// # Safety
/// The CPU has these features.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma,avx512f,avx512bw,avx512dq,avx512vl,avx512vnni")]
unsafe fn with_vnni(product: &GroupProduct<'_>) {
    // SAFETY: by this function's contract.
    unsafe { product.run::<crate::backend::cpu::lanes::Avx512, true>(0) }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn without_vnni<V: Lanes>(product: &GroupProduct<'_>, first_column: usize) {
    // SAFETY: by this function's contract.
    unsafe { product.run::<V, false>(first_column) }
}

impl GroupProduct<'_> {
    /// Computes the outputs from `first_column` on, which is a multiple of two vectors.
    ///
    /// # Safety
    /// `V`'s instruction set is available, and VNNI if it is asked for.
    #[inline(always)]
    unsafe fn run<V: Lanes, const VNNI: bool>(&self, first_column: usize) {
        // SAFETY: by this function's contract. The sums take half the registers.
        unsafe {
            match self.a.lines {
                1 => self.tiles::<V, VNNI, 1, true>(first_column),
                2 => self.tiles::<V, VNNI, 2, true>(first_column),
                3..=16 => self.tiles::<V, VNNI, 4, true>(first_column),
                _ if const { V::LEN == 16 } => self.tiles::<V, VNNI, 8, false>(first_column),
                _ => self.tiles::<V, VNNI, 4, false>(first_column),
            }
        }
    }

    /// Computes tiles of `ROWS` rows by two vectors. A matmul with `FEW` rows waits for memory, so
    /// its tiles prefetch the next columns of the right operand, each an equal share.
    ///
    /// # Safety
    /// As [`Self::run`]. `ROWS` divides `V::LEN`.
    #[inline(always)]
    unsafe fn tiles<V: Lanes, const VNNI: bool, const ROWS: usize, const FEW: bool>(
        &self,
        first_column: usize,
    ) {
        let Self { a, b, .. } = self;
        let depth = a.depth.min(b.depth);
        let row_tiles = a.lines.div_ceil(ROWS);
        let panels = 2 * V::LEN / PANEL;
        let share = PANEL.div_ceil(row_tiles);
        let mut next = self.next;
        for j in first_column / (2 * V::LEN)..b.lines.div_ceil(2 * V::LEN) {
            let column = j * 2 * V::LEN;
            let has_second = column + V::LEN < b.lines;
            let second = if has_second { column + V::LEN } else { column };
            let right = [&b.panel(column)[..depth], &b.panel(second)[..depth]];
            let mut ahead = right[0].as_ptr().wrapping_add(panels * b.depth).cast::<f32>();
            for i in 0..row_tiles {
                let row = i * ROWS;
                let left = &a.panel(row)[..depth];
                next.advance();
                // SAFETY: by this function's contract; prefetching is harmless anywhere.
                unsafe {
                    let (mut out, stride) = self.out.at(row, column);
                    for _ in 0..ROWS {
                        V::prefetch(out);
                        V::prefetch(out.wrapping_add(V::LEN));
                        out = out.wrapping_add(stride);
                    }
                    let mut sums = [[V::splat(0.0); ROWS]; 2];
                    let x = pairs(left);
                    let y = [pairs(right[0]), pairs(right[1])];
                    for q in 0..x.len() {
                        for u in 0..UNROLL {
                            for _ in 0..if FEW { panels } else { 0 } {
                                V::prefetch(ahead);
                                ahead = ahead.wrapping_add(share);
                            }
                            let y0 = V::load(y[0][q][u][column % PANEL..].as_ptr());
                            let y1 = V::load(y[1][q][u][second % PANEL..].as_ptr());
                            for r in 0..ROWS {
                                let x = V::splat(x[q][u][row % PANEL + r]);
                                sums[0][r] = sums[0][r].add_dot_i16::<VNNI>(x, y0);
                                sums[1][r] = sums[1][r].add_dot_i16::<VNNI>(x, y1);
                            }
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
                    old.add_product(sums[r].i32_to_f32(), unit).store(at);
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
                old.add_product(converted[r], unit).store_first(at, count);
                at = at.wrapping_add(self.out.stride);
            }
        }
    }
}

/// The rows of a panel after its steps, by iterations of the kernel.
#[inline(always)]
fn pairs(panel: &[PanelRow]) -> &[[PanelRow; UNROLL]] {
    panel[1..].as_chunks().0
}

/// Outputs of the largest tile in vector registers.
pub(super) const TURN_OUTPUTS: usize = 256;
