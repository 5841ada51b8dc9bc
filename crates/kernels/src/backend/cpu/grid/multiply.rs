//! The matmul of two packed groups. Its sums are exact, so no tiling affects results.

use std::marker::PhantomData;
use std::ops::Range;

use half::bf16;

use super::layout::{OperandSide, PackedGroup};
use crate::backend::cpu::level::SimdLevel;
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

/// Memory that is needed after a product. Kernels prefetch it while they compute.
#[derive(Clone, Copy, Default)]
pub(super) struct Lookahead {
    /// The next operand. It advances at least once for every [`TURN_OUTPUTS`] outputs.
    pub operand: Prefetcher,
    /// Where the first output will be stored in bf16, and the distance between rows there.
    pub rounded: Option<(*const bf16, usize)>,
}

/// `out[i][j] = start + a[i] · b[j]` for all lines. The shorter group counts as padded with zeros.
pub(super) fn multiply(
    level: SimdLevel,
    a: PackedGroup<'_>,
    b: PackedGroup<'_>,
    out: Accumulators<'_>,
    start: AccumulatorInit,
) {
    multiply_prefetching(level, a, b, out, start, Lookahead::default());
}

/// [`multiply`], which also prefetches what is needed next.
pub(super) fn multiply_prefetching(
    level: SimdLevel,
    a: PackedGroup<'_>,
    b: PackedGroup<'_>,
    out: Accumulators<'_>,
    start: AccumulatorInit,
    lookahead: Lookahead,
) {
    assert!(a.side == OperandSide::Left && b.side == OperandSide::Right, "the layouts");
    assert!(a.lines <= out.shape[0] && b.lines <= out.shape[1], "the product fits its output");
    let accumulates = start == AccumulatorInit::Existing;
    let product = &GroupProduct { a, b, out, accumulates, lookahead };
    #[cfg(target_arch = "x86_64")]
    if level.has_amx() {
        return super::amx::multiply(level, product);
    }
    #[cfg(target_arch = "aarch64")]
    if level.has_bfmmla() {
        // SAFETY: the extension was detected.
        return unsafe { super::bfmmla::multiply(product) };
    }
    super::integer::multiply(level, product);
}

/// A product that fits its output.
pub(super) struct GroupProduct<'a> {
    pub a: PackedGroup<'a>,
    pub b: PackedGroup<'a>,
    pub out: Accumulators<'a>,
    pub accumulates: bool,
    pub lookahead: Lookahead,
}

impl GroupProduct<'_> {
    /// The pairs of integers that each output sums, in panels that have steps.
    #[inline(always)]
    pub fn pairs(&self) -> usize {
        self.a.depth.min(self.b.depth) - 1
    }
}

/// Outputs between two turns of [`Lookahead::operand`].
pub(super) const TURN_OUTPUTS: usize = 256;
