//! The LM head and the loss in training. Logits are computed in chunks of rows.

use std::ops::Range;

use half::bf16;
use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::{Kernels, OpError, Precision, cross_entropy, elementwise, matmul};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use super::token_sums::TokenSums;

/// Runs [`OpKind::LmHead`](super::OpKind::LmHead) on a micro-batch. In all methods, `inp` is
/// `(N, C)` and `weight` is `(V, C)`.
pub(super) struct LmHead<'a> {
    pub kernels: &'a dyn Kernels,
    pub precision: Precision,
    pub sums: TokenSums,
    /// `(R, V)`: the logits of a chunk, then their gradients. `None` if another stage has the head.
    pub logits: Option<&'a mut Tensor>,
    /// `(N)`.
    pub targets: &'a Tensor,
    /// `(N)`: the loss of each token, in nats.
    pub losses: &'a mut Tensor,
    /// Gradients are those of the sum of the losses times this.
    pub loss_scale: f32,
}

impl LmHead<'_> {
    /// Computes the losses.
    pub fn losses(&mut self, inp: &Tensor, weight: &Tensor) -> Result<(), OpError> {
        let Self { kernels, precision, sums, .. } = *self;
        for_each_chunk(kernels, precision, sums, &mut self.logits, inp, weight, |rows, logits| {
            let args = cross_entropy::Forward {
                losses: self.losses.view_mut().rows(rows.clone()),
                logits: logits.as_view(),
                targets: self.targets.view().rows(rows),
            };
            cross_entropy::forward(kernels, args)
        })
    }

    /// The logits `(N, V)`, in host memory.
    pub fn all_logits(&mut self, inp: &Tensor, weight: &Tensor) -> Result<Vec<f32>, OpError> {
        let Self { kernels, precision, sums, .. } = *self;
        let mut all = Vec::with_capacity(inp.shape()[0] * weight.shape()[0]);
        for_each_chunk(kernels, precision, sums, &mut self.logits, inp, weight, |_, logits| {
            all.extend(to_host(kernels, logits.as_view())?);
            Ok(())
        })?;
        Ok(all)
    }

    /// Computes the losses and their gradients. Overwrites `dinp`; `start` selects whether
    /// `dweight` accumulates. That is empty if the weight is frozen.
    pub fn backward(
        &mut self,
        inp: &Tensor,
        weight: &Tensor,
        dinp: &mut Tensor,
        dweight: &mut Tensor,
        start: AccumulatorInit,
    ) -> Result<(), OpError> {
        let Self { kernels, precision, sums, .. } = *self;
        let buffer = &mut self.logits;
        for_each_chunk(kernels, precision, sums, buffer, inp, weight, |rows, mut logits| {
            let args = cross_entropy::ForwardBackward {
                losses: self.losses.view_mut().rows(rows.clone()),
                logits: logits.reborrow(),
                targets: self.targets.view().rows(rows.clone()),
                scale: self.loss_scale,
            };
            cross_entropy::forward_backward(kernels, args)?;
            let dlogits = logits.as_view();
            let args = matmul::BackwardInput {
                dinp: dinp.view_mut().rows(rows.clone()),
                dout: dlogits,
                weight: weight.view(),
                precision,
            };
            matmul::backward_input(kernels, args)?;
            if dweight.shape().is_empty() {
                return Ok(());
            }
            let args = matmul::BackwardWeight {
                dweight: dweight.view_mut(),
                dout: dlogits,
                inp: inp.view().rows(rows.clone()),
                precision,
                start: if rows.start == 0 { start } else { AccumulatorInit::Existing },
            };
            matmul::backward_weight(kernels, args)
        })
    }
}

/// Computes as many rows of logits at a time as fit into `buffer`, and passes them to `consume`.
fn for_each_chunk(
    kernels: &dyn Kernels,
    precision: Precision,
    sums: TokenSums,
    buffer: &mut Option<&mut Tensor>,
    inp: &Tensor,
    weight: &Tensor,
    mut consume: impl FnMut(Range<usize>, ViewMut<'_>) -> Result<(), OpError>,
) -> Result<(), OpError> {
    let Some(buffer) = buffer else { unreachable!("the range has the head") };
    let chunk_rows = buffer.shape()[0];
    let chunks = sums.parts(inp.shape()[0]).flat_map(|part| {
        part.clone().step_by(chunk_rows).map(move |first| first..part.end.min(first + chunk_rows))
    });
    for rows in chunks {
        let mut logits = buffer.view_mut().rows(0..rows.len());
        let args = matmul::Forward {
            out: logits.reborrow(),
            inp: inp.view().rows(rows.clone()),
            weight: weight.view(),
            precision,
        };
        matmul::forward(kernels, args)?;
        consume(rows, logits)?;
    }
    Ok(())
}

/// Copies activations to the host, as f32.
pub(super) fn to_host(kernels: &dyn Kernels, view: View<'_>) -> Result<Vec<f32>, OpError> {
    let shape = view.shape();
    let len = view.shape().len();
    if view.dtype() == DType::Bf16 {
        let mut host = vec![bf16::ZERO; len];
        elementwise::copy(kernels, ViewMut::from_slice(&mut host, &shape), view)?;
        return Ok(host.into_iter().map(bf16::to_f32).collect());
    }
    let mut host = vec![0.0; len];
    elementwise::copy(kernels, ViewMut::from_slice(&mut host, &shape), view)?;
    Ok(host)
}
