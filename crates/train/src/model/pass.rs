//! Runs a micro-batch through parts of the model: embedding, blocks, head, and backward.
//!
//! The caller provides the weights: all of them, a stage's, or one block at a time. Results do not
//! depend on the split, because the fused residual add and norm is bitwise identical to the
//! separate operations.

use std::ops::Range;

use super::activations::{MicroBatchActivations, Scratch};
use super::config::Dims;
use super::neurollm::MicroBatch;
use super::params::BlockParams;
use super::{ModelError, WithContext, block};
use crate::ops::matmul::AccumulatorInit;
use crate::ops::{
    Kernels, OpError, Precision, attention, cut, elementwise, embedding, rmsnorm, rope,
};
use crate::tensor::{Tensor, View};

/// The sizes of a model, its profile, and its rotary tables.
#[derive(Debug)]
pub struct ModelContext {
    dims: Dims,
    precision: Precision,
    cos: Tensor,
    sin: Tensor,
}

/// Values that all parts of a pass share.
#[derive(Clone, Copy)]
pub struct Pass<'a> {
    /// The device.
    pub kernels: &'a dyn Kernels,
    /// The sizes of the model.
    pub dims: &'a Dims,
    /// The profile of matmuls.
    pub precision: Precision,
    /// `(P, D/2)`: cosines by position.
    pub cos: &'a Tensor,
    /// `(P, D/2)`: sines by position.
    pub sin: &'a Tensor,
    /// Sequences (B).
    pub sequences: usize,
    /// Tokens in a sequence (T).
    pub seq_len: usize,
}

impl ModelContext {
    /// The context for sequences of at most `positions` tokens.
    pub fn new(
        kernels: &dyn Kernels,
        dims: Dims,
        precision: Precision,
        positions: usize,
    ) -> Result<Self, ModelError> {
        let (cos, sin) = rotary_tables(&dims, 0..positions);
        let load = |host: Tensor| -> Result<Tensor, OpError> {
            let mut tensor = kernels.zeros(host.dtype(), &host.shape())?;
            elementwise::copy(kernels, tensor.view_mut(), host.view())?;
            Ok(tensor)
        };
        let cos = load(cos).with_context(|| "rotary tables".into())?;
        let sin = load(sin).with_context(|| "rotary tables".into())?;
        Ok(Self { dims, precision, cos, sin })
    }

    /// The sizes of the model.
    pub fn dims(&self) -> &Dims {
        &self.dims
    }

    /// The profile of matmuls.
    pub fn precision(&self) -> Precision {
        self.precision
    }

    /// Maximum length of a sequence, in tokens.
    pub fn positions(&self) -> usize {
        self.cos.shape()[0]
    }

    /// The rotary tables `(P, D/2)`: cosines and sines.
    pub(super) fn rotary(&self) -> (&Tensor, &Tensor) {
        (&self.cos, &self.sin)
    }

    /// A pass for micro-batches with the shape of `acts`.
    pub fn pass<'a>(
        &'a self,
        kernels: &'a dyn Kernels,
        acts: &MicroBatchActivations,
    ) -> Result<Pass<'a>, ModelError> {
        let (sequences, seq_len) = (acts.sequences, acts.seq_len);
        if seq_len > self.positions() {
            return Err(ModelError::TooLong { tokens: seq_len, room: self.positions() });
        }
        let Self { dims, precision, cos, sin } = self;
        let precision = *precision;
        Ok(Pass { kernels, dims, precision, cos, sin, sequences, seq_len })
    }
}

impl Pass<'_> {
    /// Copies tokens and targets into `acts`.
    pub fn load(
        &self,
        batch: MicroBatch<'_>,
        acts: &mut MicroBatchActivations,
    ) -> Result<(), ModelError> {
        let pieces = [(batch.tokens, &mut acts.tokens), (batch.targets, &mut acts.targets)];
        for ((host, tensor), what) in pieces.into_iter().zip(["tokens", "targets"]) {
            elementwise::copy(
                self.kernels,
                tensor.view_mut(),
                View::from_slice(host, &[host.len()]),
            )
            .with_context(|| what.into())?;
        }
        Ok(())
    }

    /// Writes the residual stream before the first block. `table` is `(V, C)`.
    pub fn embed(
        &self,
        table: &Tensor,
        acts: &mut MicroBatchActivations,
    ) -> Result<(), ModelError> {
        let args = embedding::Forward {
            out: acts.residuals[0].view_mut(),
            tokens: acts.tokens.view(),
            table: table.view(),
        };
        embedding::forward(self.kernels, args).with_context(|| "embedding".into())
    }

    /// Runs the blocks `layers` with their `weights`. With `final_norm`, also computes the norm
    /// after the last block. The stream is rounded at cuts, unless only forward runs.
    pub fn forward(
        &self,
        layers: Range<usize>,
        weights: &[&BlockParams<Tensor>],
        final_norm: Option<&Tensor>,
        acts: &mut MicroBatchActivations,
        scratch: &mut Scratch,
    ) -> Result<(), ModelError> {
        let (k, eps) = (self.kernels, self.dims.norm_eps);
        let (first, count) = (acts.first_layer, acts.residuals.len());
        let Scratch { sublayer_out, qkv, residual_mid, blocks, head, backward } = scratch;
        let (residual_mid, blocks) =
            own_or_scratch(acts.residual_mid.as_mut(), acts.blocks.as_mut(), residual_mid, blocks);
        let residuals = &mut acts.residuals;
        let (mid_count, block_count) = (residual_mid.len(), blocks.len());
        let is_cut = |layer| backward.is_some() && self.dims.is_cut(layer);
        for (nth, (layer, weights_here)) in layers.clone().zip(weights).enumerate() {
            let at = layer - first;
            let block_acts = &mut blocks[at % block_count];
            let (input, mid) = (&residuals[at % count], &mut residual_mid[at % mid_count]);
            if nth == 0 || is_cut(layer) {
                self.attn_norm(layer, weights_here, input, block_acts)?;
            }
            block::forward(self, layer, weights_here, input, block_acts, mid, sublayer_out, qkv)?;
            block::forward_ffn_out(self, layer, weights_here, block_acts, sublayer_out)?;
            let sum = &mut residuals[(at + 1) % count];
            let next = (weights.get(nth + 1), final_norm, head.as_mut());
            let (out, rstd, weight) = match next {
                (Some(next), ..) if !is_cut(layer + 1) => {
                    let block_acts = &mut blocks[(at + 1) % block_count];
                    (&mut block_acts.attn_norm, &mut block_acts.attn_rstd, &next.attn_norm)
                }
                (None, Some(weight), Some(head)) => {
                    (&mut head.final_norm, &mut head.final_rstd, weight)
                }
                _ => {
                    elementwise::add(k, sublayer_out.view_mut(), mid.view())
                        .with_context(|| format!("block {layer}, residual add"))?;
                    std::mem::swap(sublayer_out, sum);
                    if is_cut(layer + 1) {
                        self.cut(layer + 1, sum)?;
                    }
                    continue;
                }
            };
            let args = rmsnorm::ForwardResidual {
                out: out.view_mut(),
                rstd: rstd.view_mut(),
                sum: sum.view_mut(),
                residual: mid.view(),
                inp: sublayer_out.view(),
                weight: weight.view(),
                eps,
            };
            rmsnorm::forward_residual(k, args)
                .with_context(|| format!("norm after block {layer}"))?;
        }
        Ok(())
    }

    /// Adds the gradients of block `layer` to `grads`, unless `start` overwrites the matrices. The
    /// last stream holds the block's output gradient on entry and its input gradient on exit.
    pub fn backward(
        &self,
        layer: usize,
        weights: &BlockParams<Tensor>,
        acts: &mut MicroBatchActivations,
        scratch: &mut Scratch,
        grads: &mut BlockParams<Tensor>,
        start: AccumulatorInit,
    ) -> Result<(), ModelError> {
        let at = layer - acts.first_layer;
        let Scratch { sublayer_out, qkv, residual_mid, blocks, backward, .. } = scratch;
        let recompute = acts.blocks.is_empty();
        let (residual_mid, blocks) =
            own_or_scratch(acts.residual_mid.as_mut(), acts.blocks.as_mut(), residual_mid, blocks);
        let (mid_count, block_count) = (residual_mid.len(), blocks.len());
        let (mid, block_acts) = (&mut residual_mid[at % mid_count], &mut blocks[at % block_count]);
        let Some((dresidual, inputs)) = acts.residuals.split_last_mut() else {
            unreachable!("a micro-batch has a residual stream")
        };
        let (input, Some(backward)) = (&inputs[at], backward.as_mut()) else {
            unreachable!("made for backward")
        };
        if recompute {
            self.attn_norm(layer, weights, input, block_acts)?;
            block::forward(self, layer, weights, input, block_acts, mid, sublayer_out, qkv)?;
        }
        let saved = block::Saved { input, residual_mid: mid, acts: block_acts };
        block::backward(self, layer, weights, saved, grads, start, dresidual, backward, qkv)?;
        if self.dims.is_cut(layer) { self.cut(layer, dresidual) } else { Ok(()) }
    }

    /// Rounds the residual stream `(N, C)` before block `layer`, or its gradient.
    fn cut(&self, layer: usize, stream: &mut Tensor) -> Result<(), ModelError> {
        cut::round(self.kernels, stream.view_mut()).with_context(|| format!("block {layer}, cut"))
    }

    /// Adds the gradient of the embedding table to `dtable (V, C)`. The last stream is the input.
    pub fn embed_backward(
        &self,
        acts: &MicroBatchActivations,
        dtable: &mut Tensor,
    ) -> Result<(), ModelError> {
        let Some(dresidual) = acts.residuals.last() else {
            unreachable!("a micro-batch has a residual stream")
        };
        let args = embedding::Backward {
            dtable: dtable.view_mut(),
            tokens: acts.tokens.view(),
            dout: dresidual.view(),
        };
        embedding::backward(self.kernels, args).with_context(|| "embedding backward".into())
    }

    /// Computes the norm at the start of a block.
    fn attn_norm(
        &self,
        layer: usize,
        weights: &BlockParams<Tensor>,
        input: &Tensor,
        acts: &mut super::activations::BlockActivations,
    ) -> Result<(), ModelError> {
        let args = rmsnorm::Forward {
            out: acts.attn_norm.view_mut(),
            rstd: acts.attn_rstd.view_mut(),
            inp: input.view(),
            weight: weights.attn_norm.view(),
            eps: self.dims.norm_eps,
        };
        rmsnorm::forward(self.kernels, args).with_context(|| format!("block {layer}, attn_norm"))
    }

    pub(super) fn extents(&self) -> attention::Extents {
        attention::Extents {
            sequences: self.sequences,
            seq_len: self.seq_len,
            heads: self.dims.heads,
            kv_heads: self.dims.kv_heads,
            head_dim: self.dims.head_dim,
        }
    }

    pub(super) fn rotate(
        &self,
        qkv: &mut Tensor,
        direction: rope::Direction,
    ) -> Result<(), OpError> {
        rope::rotate(
            self.kernels,
            rope::Rotate {
                x: qkv.view_mut(),
                cos: self.cos.view(),
                sin: self.sin.view(),
                heads: self.dims.heads + self.dims.kv_heads,
                seq_len: self.seq_len,
                first_position: 0,
                direction,
            },
        )
    }
}

/// The micro-batch's own memory if it stores all blocks, else the scratch memory.
fn own_or_scratch<'a, M, B>(
    own_mid: &'a mut [M],
    own_blocks: &'a mut [B],
    residual_mid: &'a mut [M],
    blocks: &'a mut [B],
) -> (&'a mut [M], &'a mut [B]) {
    if own_blocks.is_empty() { (residual_mid, blocks) } else { (own_mid, own_blocks) }
}

/// Cosines and sines `(positions, D/2)`, computed in f64 in software and rounded once.
pub fn rotary_tables(dims: &Dims, positions: impl Iterator<Item = usize>) -> (Tensor, Tensor) {
    let frequencies: Vec<_> = (0..dims.head_dim / 2).map(|i| dims.rope_frequency(i)).collect();
    let angles = positions.flat_map(|p| frequencies.iter().map(move |f| p as f64 * f));
    let (cos, sin): (Vec<_>, Vec<_>) =
        angles.map(|angle| (libm::cos(angle) as f32, libm::sin(angle) as f32)).unzip();
    let shape = [cos.len() / frequencies.len(), frequencies.len()];
    (Tensor::from_slice(&cos, &shape), Tensor::from_slice(&sin, &shape))
}
