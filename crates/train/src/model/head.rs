//! The output head: final norm, LM head and loss. Logits are computed in chunks of rows.

use std::ops::Range;

use half::bf16;

use super::activations::{HeadScratch, MicroBatchActivations, Scratch};
use super::pass::Pass;
use super::{ModelError, WithContext};
use crate::ops::matmul::AccumulatorInit;
use crate::ops::{Kernels, OpError, cross_entropy, elementwise, matmul, rmsnorm};
use crate::tensor::{DType, Tensor, View, ViewMut};

/// The weights of the head, or their gradients.
#[derive(Clone, Copy, Debug)]
pub struct HeadParams<T> {
    /// `(C)`.
    pub final_norm: T,
    /// `(V, C)`: the embedding table if the head is tied.
    pub lm_head: T,
}

impl Pass<'_> {
    /// Computes the norm after the last block, if [`Pass::forward`] has not.
    pub fn final_norm(
        &self,
        weight: &Tensor,
        acts: &MicroBatchActivations,
        scratch: &mut Scratch,
    ) -> Result<(), ModelError> {
        let head = head_scratch(&mut scratch.head);
        let args = rmsnorm::Forward {
            out: head.final_norm.view_mut(),
            rstd: head.final_rstd.view_mut(),
            inp: acts.residuals[acts.residual_index(self.dims.layers)].view(),
            weight: weight.view(),
            eps: self.dims.norm_eps,
        };
        rmsnorm::forward(self.kernels, args).with_context(|| "final_norm".into())
    }

    /// Computes the loss of each token from the normalized stream.
    pub fn losses(
        &self,
        lm_head: &Tensor,
        acts: &mut MicroBatchActivations,
        scratch: &mut Scratch,
    ) -> Result<(), ModelError> {
        let head = head_scratch(&mut scratch.head);
        for range in head.chunks() {
            self.logits(lm_head, head, range.clone())?;
            let args = cross_entropy::Forward {
                losses: acts.losses.view_mut().rows(range.clone()),
                logits: head.logits.view().rows(0..range.len()),
                targets: acts.targets.view().rows(range),
            };
            cross_entropy::forward(self.kernels, args).with_context(|| "loss".into())?;
        }
        Ok(())
    }

    /// Appends the logits of all rows to `out`.
    pub(super) fn all_logits(
        &self,
        lm_head: &Tensor,
        scratch: &mut Scratch,
        out: &mut Vec<f32>,
    ) -> Result<(), ModelError> {
        let head = head_scratch(&mut scratch.head);
        for range in head.chunks() {
            self.logits(lm_head, head, range.clone())?;
            let logits = head.logits.view().rows(0..range.len());
            out.extend(to_host(self.kernels, logits).with_context(|| "logits".into())?);
        }
        Ok(())
    }

    /// Computes the loss of each token from the normalized stream, and the gradients of `scale`
    /// times their sum. Adds them to `grads`, unless `start` overwrites the matrix. The last stream
    /// becomes its own gradient.
    pub fn head_forward_backward(
        &self,
        weights: HeadParams<&Tensor>,
        scale: f32,
        acts: &mut MicroBatchActivations,
        scratch: &mut Scratch,
        grads: HeadParams<&mut Tensor>,
        start: AccumulatorInit,
    ) -> Result<(), ModelError> {
        let (kernels, precision) = (self.kernels, self.precision);
        let Scratch { sublayer_out, head, backward, .. } = scratch;
        let (head, Some(backward)) = (head_scratch(head), backward) else {
            unreachable!("made for backward")
        };
        for range in head.chunks() {
            self.logits(weights.lm_head, head, range.clone())?;
            let args = cross_entropy::ForwardBackward {
                losses: acts.losses.view_mut().rows(range.clone()),
                logits: head.logits.view_mut().rows(0..range.len()),
                targets: acts.targets.view().rows(range.clone()),
                scale,
            };
            cross_entropy::forward_backward(kernels, args).with_context(|| "loss".into())?;
            let dlogits = head.logits.view().rows(0..range.len());
            let args = matmul::BackwardInput {
                dinp: backward.dnorm.view_mut().rows(range.clone()),
                dout: dlogits,
                weight: weights.lm_head.view(),
                precision,
            };
            matmul::backward_input(kernels, args).with_context(|| "lm_head backward".into())?;
            let args = matmul::BackwardWeight {
                dweight: grads.lm_head.view_mut(),
                dout: dlogits,
                inp: head.final_norm.view().rows(range.clone()),
                precision,
                start: if range.start == 0 { start } else { AccumulatorInit::Existing },
            };
            matmul::backward_weight(kernels, args).with_context(|| "lm_head backward".into())?;
        }
        let Some(last) = acts.residuals.last_mut() else {
            unreachable!("a micro-batch has a residual stream")
        };
        elementwise::fill(kernels, sublayer_out.view_mut(), 0.0)
            .with_context(|| "final_norm backward".into())?;
        let args = rmsnorm::Backward {
            dinp: sublayer_out.view_mut(),
            dweight: grads.final_norm.view_mut(),
            dout: backward.dnorm.view(),
            inp: last.view(),
            weight: weights.final_norm.view(),
            rstd: head.final_rstd.view(),
        };
        rmsnorm::backward(kernels, args).with_context(|| "final_norm backward".into())?;
        std::mem::swap(sublayer_out, last);
        Ok(())
    }

    /// Writes the logits of some rows to the first rows of `head.logits`.
    fn logits(
        &self,
        lm_head: &Tensor,
        head: &mut HeadScratch,
        rows: Range<usize>,
    ) -> Result<(), ModelError> {
        let args = matmul::Forward {
            out: head.logits.view_mut().rows(0..rows.len()),
            inp: head.final_norm.view().rows(rows),
            weight: lm_head.view(),
            precision: self.precision,
        };
        matmul::forward(self.kernels, args).with_context(|| "lm_head".into())
    }
}

impl HeadScratch {
    /// Divides all rows into parts that fit into the memory for logits.
    fn chunks(&self) -> impl Iterator<Item = Range<usize>> + use<> {
        let (rows, at_once) = (self.final_norm.shape()[0], self.logits.shape()[0]);
        (0..rows).step_by(at_once).map(move |first| first..rows.min(first + at_once))
    }
}

/// Copies activations to the host, as f32.
pub(super) fn to_host(kernels: &dyn Kernels, view: View<'_>) -> Result<Vec<f32>, OpError> {
    let (shape, len) = (view.shape(), view.shape().len());
    if view.dtype() == DType::Bf16 {
        let mut host = vec![bf16::ZERO; len];
        elementwise::copy(kernels, ViewMut::from_slice(&mut host, &shape), view)?;
        return Ok(host.into_iter().map(bf16::to_f32).collect());
    }
    let mut host = vec![0.0; len];
    elementwise::copy(kernels, ViewMut::from_slice(&mut host, &shape), view)?;
    Ok(host)
}

fn head_scratch(head: &mut Option<HeadScratch>) -> &mut HeadScratch {
    let Some(head) = head else { unreachable!("the range has the head") };
    head
}
