//! Lets the LM head compute only the rows that have a target.
//!
//! A row's logits, loss and input gradient depend neither on other rows nor on its position, and
//! without a target the last two are +0. So the rows with targets trade places with masked ones
//! until they are contiguous, which needs no memory. A weight gradient does depend on positions and
//! on masked inputs, so it must see all rows in their places (docs/internals/arithmetic.md, 9).

use std::ops::Range;

use neuroshard_kernels::ops::cross_entropy::IGNORE_INDEX;
use neuroshard_kernels::ops::{Kernels, OpError, elementwise};
use neuroshard_kernels::tensor::{MemMut, Shape, ViewMut};

/// How the rows of a chunk are reordered, so that those to compute come first. The methods take
/// views of the chunk's rows, which must be in host memory if any row is skipped.
pub(super) struct TargetRows {
    rows: usize,
    /// How many are computed. They are the *front* of the chunk, and the others its *back*.
    computed: usize,
    swaps: Vec<Swap>,
}

/// Masked rows of the front, and as many rows of the back that have targets.
struct Swap {
    front: Range<usize>,
    /// Counted from the start of the back.
    back: Range<usize>,
}

impl TargetRows {
    /// Computes all of this many `rows`.
    pub fn all(rows: usize) -> Self {
        Self { rows, computed: rows, swaps: Vec::new() }
    }

    /// For a chunk with these `targets`. It computes at least one row, so that a weight that is not
    /// finite reaches the gradients, and fails the step, even if all rows are masked.
    pub fn new(targets: &[u32]) -> Self {
        let computed = targets.iter().filter(|&&target| target != IGNORE_INDEX).count().max(1);
        let (front, back) = targets.split_at(computed);
        let masked = (0..front.len()).filter(|&row| front[row] == IGNORE_INDEX);
        let unmasked = (0..back.len()).filter(|&row| back[row] != IGNORE_INDEX);
        let pairs = Vec::from_iter(masked.zip(unmasked));
        let swaps = pairs.chunk_by(|a, b| (a.0 + 1, a.1 + 1) == *b).map(|run| {
            let (front, back) = run[0];
            Swap { front: front..front + run.len(), back: back..back + run.len() }
        });
        Self { rows: targets.len(), computed, swaps: swaps.collect() }
    }

    /// The rows to compute, of a chunk that begins with row `first`.
    pub fn computed(&self, first: usize) -> Range<usize> {
        first..first + self.computed
    }

    pub fn skips_any(&self) -> bool {
        self.computed < self.rows
    }

    /// Moves the rows of `input` that have targets to the front. A second call restores the order.
    pub fn swap(&self, input: ViewMut<'_>) {
        if self.swaps.is_empty() {
            return;
        }
        let [mut front, mut back] = self.split(input);
        for swap in &self.swaps {
            let masked = host_bytes(front.reborrow().rows(swap.front.clone()));
            masked.swap_with_slice(host_bytes(back.reborrow().rows(swap.back.clone())));
        }
    }

    /// Moves the results in the front of `output` to their own rows, and writes +0 to the others.
    pub fn scatter(&self, kernels: &dyn Kernels, output: ViewMut<'_>) -> Result<(), OpError> {
        if !self.skips_any() {
            return Ok(());
        }
        let [mut front, mut back] = self.split(output);
        elementwise::fill(kernels, back.reborrow(), 0.0)?;
        for swap in &self.swaps {
            let results = front.reborrow().rows(swap.front.clone());
            elementwise::copy(kernels, back.reborrow().rows(swap.back.clone()), results.as_view())?;
            elementwise::fill(kernels, results, 0.0)?;
        }
        Ok(())
    }

    /// The front and the back of `chunk`, as matrices.
    fn split<'a>(&self, chunk: ViewMut<'a>) -> [ViewMut<'a>; 2] {
        assert_eq!(chunk.shape()[0], self.rows, "rows of the chunk");
        let dtype = chunk.dtype();
        let columns = chunk.shape().len() / self.rows;
        let front_bytes = self.computed * columns * dtype.size_bytes();
        let (front, back) = host_bytes(chunk).split_at_mut(front_bytes);
        [(front, self.computed), (back, self.rows - self.computed)].map(|(bytes, rows)| {
            ViewMut::new(MemMut::Host(bytes), dtype, Shape::new(&[rows, columns]))
        })
    }
}

fn host_bytes(view: ViewMut<'_>) -> &mut [u8] {
    let MemMut::Host(bytes) = view.into_mem() else { unreachable!("only a CPU skips rows") };
    bytes
}
