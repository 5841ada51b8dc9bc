//! The LM head and the loss in training. Logits are computed in chunks of rows, and on a CPU only
//! for those that have a target.

use std::ops::Range;

use half::bf16;
use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::operand::{Multiply, Product, Rounding, multiply, prepare_both};
use neuroshard_kernels::ops::{Kernels, OpError, Profile, cross_entropy, elementwise, matmul};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};

use super::lora::TokenGradients;
use super::target_rows::TargetRows;
use super::token_sums::TokenSums;
use super::weight_cache::{CacheEntry, cached_weight};

/// Runs [`OpKind::LmHead`](super::OpKind::LmHead) on a micro-batch. In all methods, `inp` is
/// `(N, C)` and `weight` is `(V, C)`.
pub(super) struct LmHead<'a> {
    pub kernels: &'a dyn Kernels,
    pub precision: Profile,
    pub sums: TokenSums,
    /// `(R, V)`: the logits of a chunk, then their gradients. `None` if another stage has the head.
    pub logits: Option<&'a mut Tensor>,
    /// `(N)`. Like those of `inp`, its rows are reordered while a chunk is computed.
    pub targets: &'a mut Tensor,
    /// See [`Scratch::skips_masked_rows`](super::Scratch::skips_masked_rows).
    pub skips_masked_rows: bool,
    /// `(N)`: the loss of each token, in nats.
    pub losses: &'a mut Tensor,
    /// Gradients are those of the sum of the losses times this.
    pub loss_scale: f32,
    /// The memory for the rounded weight, if it is cached.
    pub cache: Option<&'a mut CacheEntry>,
    /// Set if only the rows of some tokens are trained.
    pub tokens: Option<&'a mut TokenGradients>,
}

impl LmHead<'_> {
    /// Computes the losses. Leaves `inp` as it was.
    pub fn losses(&mut self, inp: &mut Tensor, weight: &Tensor) -> Result<(), OpError> {
        for chunk in self.chunks(inp) {
            let order = target_rows(self.targets, &chunk, self.skips_masked_rows);
            let rows = order.computed(chunk.start);
            swap_rows(&order, &chunk, [inp, self.targets]);
            let logits = logits_of(&mut self.logits, &rows);
            let logits = forward(self.kernels, self.precision, logits, inp, &rows, weight)?;
            let args = cross_entropy::Forward {
                losses: self.losses.view_mut().rows(rows.clone()),
                logits: logits.as_view(),
                targets: self.targets.view().rows(rows),
            };
            cross_entropy::forward(self.kernels, args)?;
            swap_rows(&order, &chunk, [inp, self.targets]);
            order.scatter(self.kernels, self.losses.view_mut().rows(chunk))?;
        }
        Ok(())
    }

    /// Visits the logits `(N, V)` in host memory, some rows at a time.
    pub fn visit_logits(
        &mut self,
        inp: &Tensor,
        weight: &Tensor,
        visit: &mut dyn FnMut(Vec<f32>),
    ) -> Result<(), OpError> {
        for rows in self.chunks(inp) {
            let logits = logits_of(&mut self.logits, &rows);
            let logits = forward(self.kernels, self.precision, logits, inp, &rows, weight)?;
            visit(to_host(self.kernels, logits.as_view())?);
        }
        Ok(())
    }

    /// Computes the losses and their gradients, and overwrites `dinp`. `start` selects whether
    /// `dweight` accumulates. That has only the rows that are trained. `memory` is for the operands
    /// of [`Call::PreparedHead`](crate::program::Call::PreparedHead).
    pub fn backward(
        &mut self,
        inp: &mut Tensor,
        weight: &Tensor,
        dinp: &mut Tensor,
        dweight: &mut Tensor,
        start: AccumulatorInit,
        mut memory: Option<[&mut Tensor; 4]>,
    ) -> Result<(), OpError> {
        for chunk in self.chunks(inp) {
            let start = if chunk.start == 0 { start } else { AccumulatorInit::Existing };
            match &mut memory {
                Some(memory) => {
                    self.prepared_chunk(chunk, inp, weight, dinp, dweight, start, memory)?
                }
                None => self.backward_chunk(chunk, inp, weight, dinp, dweight, start)?,
            }
        }
        Ok(())
    }

    /// [`Self::backward`] for the rows `chunk`.
    fn backward_chunk(
        &mut self,
        chunk: Range<usize>,
        inp: &mut Tensor,
        weight: &Tensor,
        dinp: &mut Tensor,
        dweight: &mut Tensor,
        start: AccumulatorInit,
    ) -> Result<(), OpError> {
        let Self { kernels, precision, .. } = *self;
        let weights = cached_weight(kernels, self.cache.as_deref_mut(), LAYER, weight, precision)?;
        let order = target_rows(self.targets, &chunk, self.skips_masked_rows);
        let rows = order.computed(chunk.start);
        let mut logits = logits_of(&mut self.logits, &rows);
        swap_rows(&order, &chunk, [inp, self.targets]);
        let operands = [inp.view().rows(rows.clone()).into(), weights[0]];
        multiply(
            kernels,
            Multiply { out: logits.reborrow(), operands, product: LOGITS, precision },
        )?;
        let args = cross_entropy::ForwardBackward {
            losses: self.losses.view_mut().rows(rows.clone()),
            logits: logits.reborrow(),
            targets: self.targets.view().rows(rows.clone()),
            scale: self.loss_scale,
        };
        cross_entropy::forward_backward(kernels, args)?;
        swap_rows(&order, &chunk, [inp, self.targets]);
        let out = dinp.view_mut().rows(rows);
        let operands = [logits.as_view().into(), weights[1]];
        multiply(kernels, Multiply { out, operands, product: Product::BackwardInput, precision })?;
        order.scatter(kernels, self.losses.view_mut().rows(chunk.clone()))?;
        order.scatter(kernels, dinp.view_mut().rows(chunk.clone()))?;
        let is_frozen = self.tokens.is_none() && dweight.shape().is_empty();
        if is_frozen {
            return Ok(());
        }
        let mut dlogits = logits_of(&mut self.logits, &chunk);
        order.scatter(kernels, dlogits.reborrow())?;
        let dweight = dweight.view_mut();
        let inp = inp.view().rows(chunk);
        let args =
            matmul::BackwardWeight { dweight, dout: dlogits.as_view(), inp, precision, start };
        match &mut self.tokens {
            Some(tokens) => tokens.head_backward(kernels, args),
            None => matmul::backward_weight(kernels, args),
        }
    }

    /// [`Self::backward_chunk`] with prepared operands. It computes all rows.
    fn prepared_chunk(
        &mut self,
        rows: Range<usize>,
        inp: &Tensor,
        weight: &Tensor,
        dinp: &mut Tensor,
        dweight: &mut Tensor,
        start: AccumulatorInit,
        [a, b, c, d]: &mut [&mut Tensor; 4],
    ) -> Result<(), OpError> {
        let Self { kernels, precision, .. } = *self;
        let weights = cached_weight(kernels, self.cache.as_deref_mut(), LAYER, weight, precision)?;
        let inp = inp.view().rows(rows.clone());
        let inps = prepare_both(kernels, [c, d], inp, Rounding::Nearest, precision)?;
        let mut logits = logits_of(&mut self.logits, &rows);
        let operands = [inps[0], weights[0]];
        multiply(
            kernels,
            Multiply { out: logits.reborrow(), operands, product: LOGITS, precision },
        )?;
        let args = cross_entropy::ForwardBackward {
            losses: self.losses.view_mut().rows(rows.clone()),
            logits: logits.reborrow(),
            targets: self.targets.view().rows(rows.clone()),
            scale: self.loss_scale,
        };
        cross_entropy::forward_backward(kernels, args)?;
        let douts = prepare_both(kernels, [a, b], logits.as_view(), Rounding::Dithered, precision)?;
        let out = dinp.view_mut().rows(rows);
        let operands = [douts[0], weights[1]];
        multiply(kernels, Multiply { out, operands, product: Product::BackwardInput, precision })?;
        let out = dweight.view_mut();
        let product = Product::BackwardWeight(start);
        multiply(kernels, Multiply { out, operands: [douts[1], inps[1]], product, precision })
    }

    /// The rows of `inp`, in chunks that fit into the buffer of logits and into one call.
    fn chunks(&self, inp: &Tensor) -> Vec<Range<usize>> {
        let Some(buffer) = &self.logits else { unreachable!("the range has the head") };
        let chunk_rows = buffer.shape()[0];
        let split = |part: Range<usize>| {
            let starts = part.clone().step_by(chunk_rows);
            starts.map(move |first| first..part.end.min(first + chunk_rows))
        };
        self.sums.parts(inp.shape()[0]).flat_map(split).collect()
    }
}

const LOGITS: Product = Product::Forward(AccumulatorInit::Zero);
/// The head's entry in the weight cache serves no other layer, so any number names it.
const LAYER: usize = 0;

/// Which rows of `chunk` to compute. A GPU computes all, because it replays launches whose shapes
/// repeat.
fn target_rows(targets: &Tensor, chunk: &Range<usize>, skips_masked_rows: bool) -> TargetRows {
    match targets.view().rows(chunk.clone()).host() {
        Some(targets) if skips_masked_rows => TargetRows::new(targets),
        _ => TargetRows::all(chunk.len()),
    }
}

/// [`TargetRows::swap`] of the rows `chunk` of each of `inputs`.
fn swap_rows(order: &TargetRows, chunk: &Range<usize>, inputs: [&mut Tensor; 2]) {
    for input in inputs {
        order.swap(input.view_mut().rows(chunk.clone()));
    }
}

/// The part of `buffer` that holds the logits of the chunk `rows`.
fn logits_of<'a>(buffer: &'a mut Option<&mut Tensor>, rows: &Range<usize>) -> ViewMut<'a> {
    let Some(buffer) = buffer else { unreachable!("the range has the head") };
    buffer.view_mut().rows(0..rows.len())
}

/// Computes the `logits` of some `rows` of `inp`, and returns them.
fn forward<'a>(
    kernels: &dyn Kernels,
    precision: Profile,
    mut logits: ViewMut<'a>,
    inp: &Tensor,
    rows: &Range<usize>,
    weight: &Tensor,
) -> Result<ViewMut<'a>, OpError> {
    let inp = inp.view().rows(rows.clone());
    let args = matmul::Forward { out: logits.reborrow(), inp, weight: weight.view(), precision };
    matmul::forward(kernels, args)?;
    Ok(logits)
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
