//! The decoding executor: runs the forward calls of `program/` on the new tokens of some
//! sequences, with packed weights and their KV caches.

use std::ops::Range;

use neuroshard_kernels::ops::matmul::AccumulatorInit::{Existing, Zero};
use neuroshard_kernels::ops::{
    Kernels, OpError, attention, elementwise, embedding, matmul, rope, run_in_pool, swiglu,
    with_label,
};
use neuroshard_kernels::tensor::{Tensor, View, ViewMut};

use super::buffers::{DecodingScratch, DecodingTensors};
use super::generate::KvCache;
use super::packed::{PackedModel, PackedParam};
use crate::buffer_plan::BufferId;
use crate::head::to_host;
use crate::lora::LoraScratch;
use crate::program::{Call, CallList, Op, OpKind};
use crate::qkv::QkNormActivations;
use crate::workspace::Workspace;
use crate::{ModelError, WithContext};

/// New tokens that are computed together with those of other sequences.
pub(super) struct Piece<'a> {
    pub sequence: &'a mut KvCache,
    pub tokens: &'a [u32],
    /// Their rows among those of all sequences.
    pub rows: Range<usize>,
    /// The rows for which logits are requested.
    pub wanted: Range<usize>,
}

impl Piece<'_> {
    /// The positions of its tokens in their sequence.
    fn positions(&self) -> Range<usize> {
        self.sequence.position..self.sequence.position + self.rows.len()
    }
}

/// Appends `pieces` to their sequences, and returns the logits of the requested rows.
pub(super) fn decode(
    kernels: &dyn Kernels,
    model: &PackedModel,
    pieces: &mut [Piece<'_>],
) -> Result<Vec<f32>, ModelError> {
    let tokens: Vec<_> = pieces.iter().flat_map(|piece| piece.tokens).copied().collect();
    if let Some(pipeline) = &model.pipeline {
        return pipeline.decode(kernels, model, pieces, &tokens);
    }
    run_in_pool(kernels, || {
        model.block_buffers.with_tensors(kernels, &model.context, tokens.len(), |tensors| {
            let mut decoder = Decoder::new(kernels, model, pieces);
            decoder.embed(&tokens, tensors)?;
            decoder.blocks(tensors)?;
            decoder.head(&tensors.stream)
        })
    })
}

pub(super) struct Decoder<'a, 'p> {
    kernels: &'a dyn Kernels,
    model: &'a PackedModel,
    pieces: &'a mut [Piece<'p>],
    /// How many attention operations have run. Each has its own tensor in a [`KvCache`].
    next_cache: usize,
}

impl<'a, 'p> Decoder<'a, 'p> {
    pub fn new(
        kernels: &'a dyn Kernels,
        model: &'a PackedModel,
        pieces: &'a mut [Piece<'p>],
    ) -> Self {
        Self { kernels, model, pieces, next_cache: 0 }
    }

    /// Writes the residual stream before the first block.
    pub fn embed(&self, tokens: &[u32], tensors: &mut DecodingTensors) -> Result<(), ModelError> {
        let Some(table) = &self.model.embedding else { unreachable!("a stage gets no tokens") };
        let args = embedding::ForwardPacked { out: tensors.stream.view_mut(), tokens, table };
        embedding::forward_packed(self.kernels, args).with_context(|| "embedding".into())
    }

    /// Runs the model's blocks on the residual stream, which advances the sequences.
    pub fn blocks(&mut self, tensors: &mut DecodingTensors) -> Result<(), ModelError> {
        let model = self.model;
        let list = &model.block_buffers.calls;
        let (mut workspace, scratch) = model.block_buffers.workspace(self.kernels, tensors);
        for (layer, weights) in model.blocks.iter().enumerate() {
            self.run(list, weights, &mut workspace, scratch)
                .with_context(|| format!("block {layer}, decoding"))?;
            workspace.move_to(list.output, BufferId::Input);
        }
        for piece in self.pieces.iter_mut() {
            piece.sequence.position += piece.rows.len();
        }
        Ok(())
    }

    /// The logits of the requested rows of `stream (N, C)`.
    pub fn head(&mut self, stream: &Tensor) -> Result<Vec<f32>, ModelError> {
        let count = self.pieces.iter().map(|piece| piece.wanted.len()).sum();
        if count == 0 {
            return Ok(Vec::new());
        }
        let model = self.model;
        model.head_buffers.with_tensors(self.kernels, &model.context, count, |tensors| {
            self.logits(stream, tensors).with_context(|| "logits".into())
        })
    }

    fn logits(
        &mut self,
        stream: &Tensor,
        tensors: &mut DecodingTensors,
    ) -> Result<Vec<f32>, OpError> {
        let mut end = 0;
        // Adjacent rows share a copy, so a batch of single tokens needs only one.
        for adjacent in self.pieces.chunk_by(|a, b| a.wanted.end == b.wanted.start) {
            let rows = adjacent[0].wanted.start..adjacent[adjacent.len() - 1].wanted.end;
            if rows.is_empty() {
                continue;
            }
            let to = tensors.stream.view_mut().rows(end..end + rows.len());
            end += rows.len();
            elementwise::copy(self.kernels, to, stream.view().rows(rows))?;
        }
        let model = self.model;
        let list = &model.head_buffers.calls;
        let (mut workspace, scratch) = model.head_buffers.workspace(self.kernels, tensors);
        self.run(list, &model.head, &mut workspace, scratch)?;
        let [logits] = workspace.get([list.output]);
        to_host(self.kernels, logits.view())
    }

    fn run(
        &mut self,
        list: &CallList,
        weights: &[PackedParam],
        workspace: &mut Workspace<'_>,
        scratch: &mut DecodingScratch,
    ) -> Result<(), OpError> {
        let eps = self.model.context.dims().norm_eps;
        for call in &list.forward {
            with_label(self.kernels, call.label(), || match call {
                Call::Forward(op) => self.run_op(op, weights, workspace, scratch),
                Call::AddNorm(call) => {
                    let weight = weights[call.weight.index].vector();
                    workspace.add_norm(call, workspace.frame, weight, eps)
                }
                _ => unreachable!("{call:?} is only for training"),
            })?;
        }
        Ok(())
    }

    fn run_op(
        &mut self,
        op: &Op,
        weights: &[PackedParam],
        workspace: &mut Workspace<'_>,
        scratch: &mut DecodingScratch,
    ) -> Result<(), OpError> {
        let kernels = self.kernels;
        let multiply = |index: usize, mut out: ViewMut<'_>, inp: View<'_>, start| {
            let weight = weights[index].matrix();
            let args = matmul::ForwardPacked { out: out.reborrow(), inp, weight };
            matmul::forward_packed_from(kernels, args, start)
        };
        match op.kind {
            OpKind::RmsNorm(weight) => {
                let eps = self.model.context.dims().norm_eps;
                workspace.rmsnorm(op, weights[weight.index].vector(), eps)
            }
            OpKind::Linear(weight, _) | OpKind::LmHead(weight) => {
                let [out, inp] = workspace.get([op.out, op.inp]);
                multiply(weight.index, out.view_mut(), inp.view(), Zero)
            }
            OpKind::FrozenLinear(weight, start) => {
                workspace.in_place(start, op.out)?;
                let [out, inp] = workspace.get([op.out, op.inp]);
                multiply(weight.index, out.view_mut(), inp.view(), Existing)
            }
            OpKind::LoraScale => LoraScratch::required(&mut scratch.lora)
                .scale(kernels, workspace.in_place(op.inp, op.out)?),
            OpKind::LoraB(factors, _) => {
                let [out, inp] = workspace.get([op.out, op.inp]);
                let lora = LoraScratch::required(&mut scratch.lora);
                lora.forward(kernels, factors, out, inp, |b, out, inp| multiply(b, out, inp, Zero))
            }
            OpKind::QkvBias(bias) => {
                let qkv = workspace.in_place(op.inp, op.out)?;
                scratch.qkv.bias().forward(kernels, weights[bias.index].vector(), qkv)
            }
            OpKind::QkNorm(norms) => {
                workspace.in_place(op.inp, op.out)?;
                let [qkv, inp, rstd] = workspace.get([op.out, op.extra(0), op.extra(1)]);
                let norms = norms.map(|norm| weights[norm.index].vector());
                scratch.qkv.norm().forward(kernels, norms, qkv, QkNormActivations { inp, rstd })
            }
            OpKind::Rope => self.rotate(workspace.in_place(op.inp, op.out)?),
            OpKind::Attention => {
                let [out, qkv] = workspace.get([op.out, op.inp]);
                self.attend(out, qkv)
            }
            OpKind::SwiGlu => {
                let [out, inp] = workspace.get([op.out, op.inp]);
                swiglu::forward(kernels, swiglu::Forward { out: out.view_mut(), inp: inp.view() })
            }
            OpKind::Add(residual) => workspace.add(op, residual),
        }
    }

    /// Rotates the queries and keys of each sequence by their positions in it.
    fn rotate(&self, qkv: &mut Tensor) -> Result<(), OpError> {
        let dims = self.model.context.dims();
        let (cos, sin) = self.model.context.rotary();
        let args = rope::Rotate {
            x: qkv.view_mut(),
            cos: cos.view(),
            sin: sin.view(),
            heads: dims.heads + dims.kv_heads,
            positions: &Vec::from_iter(self.pieces.iter().map(Piece::positions)),
            direction: rope::Direction::Forward,
        };
        rope::rotate(self.kernels, args)
    }

    /// Appends the new keys and values to each sequence's KV cache, and attends to it.
    fn attend(&mut self, out: &mut Tensor, qkv: &Tensor) -> Result<(), OpError> {
        let layer = self.next_cache;
        self.next_cache += 1;
        let sequences = self.pieces.iter_mut().map(|piece| attention::CachedSequence {
            positions: piece.positions(),
            caches: &mut piece.sequence.cache,
        });
        let dims = self.model.context.dims();
        let args = attention::Decode {
            out: out.view_mut(),
            qkv: qkv.view(),
            sequences: sequences.collect(),
            layer,
            heads: dims.heads,
            kv_heads: dims.kv_heads,
            head_dim: dims.head_dim,
            precision: self.model.context.precision(),
        };
        attention::decode(self.kernels, args)
    }
}
