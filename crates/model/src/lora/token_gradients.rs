//! The gradients of an adapter's S token rows, without those of the whole tables.

use neuroshard_kernels::ops::{Kernels, OpError, Profile, elementwise, matmul};
use neuroshard_kernels::tensor::{DType, Tensor};

use super::TokenSet;
use super::scratch::copy_columns;
use crate::Dims;

/// Scratch memory for `N` rows.
#[derive(Debug)]
pub struct TokenGradients {
    tokens: TokenSet,
    /// `(S + 1, C)` of f32.
    padded: Tensor,
    /// `(N, S)`: the gradients of the tokens' logits.
    dlogits: Tensor,
}

impl TokenGradients {
    /// Memory for `n` rows, if the model has an adapter that trains tokens.
    pub fn new(
        kernels: &dyn Kernels,
        dims: &Dims,
        precision: Profile,
        n: usize,
    ) -> Result<Option<Self>, OpError> {
        let Some(tokens) = dims.lora_tokens() else { return Ok(None) };
        let padded = kernels.zeros(DType::F32, &[tokens.len() + 1, dims.width])?;
        let dlogits = kernels.zeros(precision.activation_dtype(), &[n, tokens.len()])?;
        Ok(Some(Self { tokens, padded, dlogits }))
    }

    /// What [`Self::new`] allocates, in bytes.
    pub fn predict_bytes(dims: &Dims, precision: Profile, n: u128) -> u128 {
        let Some(tokens) = dims.lora_tokens() else { return 0 };
        let s = tokens.len() as u128;
        4 * (s + 1) * dims.width as u128 + precision.activation_dtype().size_bytes() as u128 * n * s
    }

    pub fn size_bytes(&self) -> usize {
        self.padded.size_bytes() + self.dlogits.size_bytes()
    }

    /// A copy of `gradient (S, C)`, followed by a row of zeros that stands for all other tokens.
    pub fn pad(&mut self, k: &dyn Kernels, gradient: &Tensor) -> Result<&mut Tensor, OpError> {
        let s = self.tokens.len();
        elementwise::copy(k, self.padded.view_mut().rows(0..s), gradient.view())?;
        elementwise::fill(k, self.padded.view_mut().rows(s..s + 1), 0.0)?;
        Ok(&mut self.padded)
    }

    /// The tokens' rows `(S, C)` of the LM head's weight gradient. `args.dout` has all logits.
    pub fn head_backward(
        &mut self,
        k: &dyn Kernels,
        args: matmul::BackwardWeight<'_>,
    ) -> Result<(), OpError> {
        let matmul::BackwardWeight { mut dweight, dout, inp, precision, start } = args;
        let mut selected = self.dlogits.view_mut().rows(0..dout.shape()[0]);
        for run in self.tokens.runs() {
            copy_columns(k, selected.reborrow(), run.rows.start, dout, &run.tokens)?;
        }
        let dweight = dweight.reborrow();
        let dout = selected.as_view();
        matmul::backward_weight(k, matmul::BackwardWeight { dweight, dout, inp, precision, start })
    }
}
