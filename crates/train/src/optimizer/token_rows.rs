//! Writes an adapter's token rows into the frozen tables, before each pass that reads them.

use neuroshard_kernels::ops::{Kernels, OpError, elementwise};
use neuroshard_kernels::tensor::{Tensor, View};
use neuroshard_model::{Bucket, TokenSet};

use super::state::State;

/// The trained rows of a frozen embedding or LM head.
#[derive(Debug)]
pub(crate) struct TokenRows {
    /// The index of the table's bucket.
    bucket: usize,
    tokens: TokenSet,
    /// `(S, C)` of f32: their values in the base model.
    pub base: Tensor,
    /// `(S, C)` of f32: scratch memory.
    sum: Tensor,
}

impl TokenRows {
    /// `base` is in host memory.
    pub fn new(
        kernels: &dyn Kernels,
        bucket: usize,
        tokens: TokenSet,
        base: View<'_>,
    ) -> Result<Self, OpError> {
        let sum = kernels.zeros(base.dtype(), &base.shape())?;
        Ok(Self { bucket, tokens, base: elementwise::to_device(kernels, base)?, sum })
    }

    /// Overwrites these rows of their `frozen` table with `values (S, C)`.
    fn write(
        &self,
        kernels: &dyn Kernels,
        frozen: &mut [Bucket<Tensor>],
        values: &Tensor,
    ) -> Result<(), OpError> {
        let table = table_in(frozen[self.bucket].as_mut());
        for run in self.tokens.runs() {
            let to = table.view_mut().rows(run.tokens);
            elementwise::convert(kernels, to, values.view().rows(run.rows))?;
        }
        Ok(())
    }
}

impl State {
    /// Brings the frozen table of bucket `b`, if it has one, up to date with the adapter.
    /// Partitioned weights must have been gathered.
    pub fn apply_token_rows(&mut self, kernels: &dyn Kernels, b: usize) -> Result<(), OpError> {
        let rows = self.token_rows.iter_mut().find(|rows| rows.bucket == b);
        let Some((rows, frozen)) = rows.zip(self.frozen.as_mut()) else { return Ok(()) };
        let held = &self.rounded.as_ref().unwrap_or(&self.weights)[b];
        let deltas = table_in(self.gathered[b].as_ref().unwrap_or(held).as_ref());
        elementwise::convert(kernels, rows.sum.view_mut(), deltas.view())?;
        elementwise::add(kernels, rows.sum.view_mut(), rows.base.view())?;
        rows.write(kernels, frozen, &rows.sum)
    }

    /// Restores the tables of the base model, so that they have their first checksum.
    pub fn remove_token_rows(&mut self, kernels: &dyn Kernels) -> Result<(), OpError> {
        let Some(frozen) = &mut self.frozen else { return Ok(()) };
        self.token_rows.iter().try_for_each(|rows| rows.write(kernels, frozen, &rows.base))
    }
}

fn table_in<T>(bucket: Bucket<T>) -> T {
    match bucket {
        Bucket::Embedding(table) | Bucket::Head { lm_head: Some(table), .. } => table,
        _ => unreachable!("the bucket has a table"),
    }
}
