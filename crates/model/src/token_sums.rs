//! The weight gradients that sum over the tokens of a micro-batch.
//!
//! Kernels count their groups of rows from the start of a call. The `grid` profile has one call for
//! each sequence, so that the micro-batch size cannot affect results
//! (docs/internals/arithmetic.md, 21.4).

use std::ops::Range;

use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::{Kernels, OpError, Profile, matmul, rmsnorm};

/// Divides the rows of a micro-batch among the calls of a kernel.
#[derive(Clone, Copy, Debug)]
pub(super) struct TokenSums {
    calls: usize,
    /// The rows that are rounded together.
    group_len: usize,
}

impl TokenSums {
    /// For a micro-batch of `sequences`.
    pub fn new(precision: Profile, sequences: usize) -> Self {
        match precision.group_len() {
            Some(group_len) => Self { calls: sequences, group_len },
            None => Self { calls: 1, group_len: 1 },
        }
    }

    /// The rows of each call of a matmul, of `rows` in all. Sequences of whole groups give the same
    /// chain in one call, which reads and writes the gradient only once.
    pub fn parts(self, rows: usize) -> impl Iterator<Item = Range<usize>> {
        let calls = if self.is_one_call(rows / self.calls) { 1 } else { self.calls };
        (0..calls).map(move |i| i * rows / calls..(i + 1) * rows / calls)
    }

    /// Whether one matmul gives the weight gradient of all sequences, which have `seq_len` rows.
    pub fn is_one_call(self, seq_len: usize) -> bool {
        self.calls == 1 || seq_len.is_multiple_of(self.group_len)
    }

    /// [`matmul::backward_weight`] of the micro-batch.
    pub fn backward_weight(
        self,
        kernels: &dyn Kernels,
        mut all: matmul::BackwardWeight<'_>,
    ) -> Result<(), OpError> {
        for rows in self.parts(all.inp.shape()[0]) {
            let args = matmul::BackwardWeight {
                dweight: all.dweight.reborrow(),
                dout: all.dout.rows(rows.clone()),
                inp: all.inp.rows(rows.clone()),
                precision: all.precision,
                start: if rows.start == 0 { all.start } else { AccumulatorInit::Existing },
            };
            matmul::backward_weight(kernels, args)?;
        }
        Ok(())
    }

    /// [`rmsnorm::backward`] of the micro-batch.
    pub fn rmsnorm_backward(
        self,
        kernels: &dyn Kernels,
        all: rmsnorm::Backward<'_>,
    ) -> Result<(), OpError> {
        rmsnorm::backward_in_parts(kernels, all, self.calls)
    }
}
