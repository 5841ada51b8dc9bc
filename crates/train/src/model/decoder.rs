//! The decoding executor: runs the forward lists of `program/` on the new tokens of some
//! sequences, with packed weights and their KV caches.

use std::ops::Range;

use neuroshard_kernels::ops::{
    Kernels, OpError, attention, elementwise, embedding, matmul, rope, run_in_pool, swiglu,
};
use neuroshard_kernels::tensor::{DType, Tensor, View};

use super::activations::allocate;
use super::buffer_plan::{BufferId, BufferPlan, SharedBuffers};
use super::generate::KvCache;
use super::head::to_host;
use super::packed::{PackedModel, PackedParam};
use super::program::{Op, OpKind, OpList, ValueShape};
use super::qkv::{QkNormActivations, QkvScratch};
use super::workspace::{CallFrame, Storage, Workspace};
use super::{ModelError, WithContext};

/// New tokens that are computed together with those of other sequences.
pub(super) struct Piece<'a> {
    pub sequence: &'a mut KvCache,
    pub tokens: &'a [u32],
    /// Their rows among those of all sequences.
    pub rows: Range<usize>,
    /// The rows for which logits are requested.
    pub wanted: Range<usize>,
}

/// The buffers for decoding with one [`OpList`].
#[derive(Debug)]
pub(super) struct DecodingBuffers {
    plan: BufferPlan,
    temporaries: Vec<ValueShape>,
}

impl DecodingBuffers {
    pub fn new(list: &OpList) -> Self {
        let mut shared = SharedBuffers::default();
        let plan = BufferPlan::for_inference(list, &mut shared);
        Self { plan, temporaries: shared.temporaries }
    }

    /// A workspace whose input is `stream`.
    fn workspace<'a>(
        &'a self,
        kernels: &'a dyn Kernels,
        stream: &'a mut Tensor,
        temporaries: &'a mut [Tensor],
    ) -> Workspace<'a> {
        let streams = std::slice::from_mut(stream);
        let storage = Storage { streams, temporaries, ..Storage::default() };
        let frame = CallFrame { plan: &self.plan, input: 0, output: 0, first_saved: 0 };
        Workspace::new(kernels, storage, frame)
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
        let mut decoder = Decoder::new(kernels, model, pieces)?;
        let mut stream = decoder.embed(&tokens).with_context(|| "embedding".into())?;
        decoder.blocks(&mut stream)?;
        decoder.head(&stream).with_context(|| "logits".into())
    })
}

pub(super) struct Decoder<'a, 'p> {
    kernels: &'a dyn Kernels,
    model: &'a PackedModel,
    pieces: &'a mut [Piece<'p>],
    qkv: QkvScratch,
    /// How many attention operations have run. Each has its own tensor in a [`KvCache`].
    next_cache: usize,
}

impl<'a, 'p> Decoder<'a, 'p> {
    pub fn new(
        kernels: &'a dyn Kernels,
        model: &'a PackedModel,
        pieces: &'a mut [Piece<'p>],
    ) -> Result<Self, ModelError> {
        let rows = pieces.last().map_or(1, |piece| piece.rows.end);
        let qkv = QkvScratch::new(kernels, model.context.dims(), model.context.precision(), rows);
        let qkv = qkv.with_context(|| "decoding".into())?;
        Ok(Self { kernels, model, pieces, qkv, next_cache: 0 })
    }

    /// The residual stream `(N, C)` before the first block.
    pub fn embed(&self, tokens: &[u32]) -> Result<Tensor, OpError> {
        let Some(table) = &self.model.embedding else { unreachable!("a stage gets no tokens") };
        let n = tokens.len();
        let mut stream = self.new_stream(n)?;
        let mut on_device = self.kernels.zeros(DType::U32, &[n])?;
        elementwise::copy(self.kernels, on_device.view_mut(), View::from_slice(tokens, &[n]))?;
        let args =
            embedding::ForwardPacked { out: stream.view_mut(), tokens: on_device.view(), table };
        embedding::forward_packed(self.kernels, args)?;
        Ok(stream)
    }

    /// Runs the model's blocks on `stream (N, C)`, which advances the sequences.
    pub fn blocks(&mut self, stream: &mut Tensor) -> Result<(), ModelError> {
        let model = self.model;
        let list = &model.context.program().block;
        let temporaries = self.temporaries(&model.block_buffers, stream.shape()[0]);
        let mut temporaries = temporaries.with_context(|| "decoding".into())?;
        let mut workspace = model.block_buffers.workspace(self.kernels, stream, &mut temporaries);
        for (layer, weights) in model.blocks.iter().enumerate() {
            self.run(list, weights, &mut workspace)
                .and_then(|()| workspace.move_to(list.output, BufferId::Input))
                .with_context(|| format!("block {layer}, decoding"))?;
        }
        for piece in self.pieces.iter_mut() {
            piece.sequence.position += piece.rows.len();
        }
        Ok(())
    }

    /// The logits of the requested rows of `stream (N, C)`.
    pub fn head(&mut self, stream: &Tensor) -> Result<Vec<f32>, OpError> {
        let count = self.pieces.iter().map(|piece| piece.wanted.len()).sum();
        if count == 0 {
            return Ok(Vec::new());
        }
        let mut inp = self.new_stream(count)?;
        let mut end = 0;
        for Piece { wanted, .. } in self.pieces.iter().filter(|piece| !piece.wanted.is_empty()) {
            let to = inp.view_mut().rows(end..end + wanted.len());
            elementwise::copy(self.kernels, to, stream.view().rows(wanted.clone()))?;
            end += wanted.len();
        }
        let model = self.model;
        let list = &model.context.program().head;
        let mut temporaries = self.temporaries(&model.head_buffers, count)?;
        let mut workspace = model.head_buffers.workspace(self.kernels, &mut inp, &mut temporaries);
        self.run(list, &model.head, &mut workspace)?;
        let [logits] = workspace.get([list.output])?;
        to_host(self.kernels, logits.view())
    }

    fn run(
        &mut self,
        list: &OpList,
        weights: &[PackedParam],
        workspace: &mut Workspace<'_>,
    ) -> Result<(), OpError> {
        list.forward.iter().try_for_each(|op| self.run_op(op, weights, workspace))
    }

    fn run_op(
        &mut self,
        op: &Op,
        weights: &[PackedParam],
        workspace: &mut Workspace<'_>,
    ) -> Result<(), OpError> {
        let kernels = self.kernels;
        match op.kind {
            OpKind::RmsNorm(weight) => {
                let eps = self.model.context.dims().norm_eps;
                workspace.rmsnorm(op, weights[weight.index].vector(), eps)
            }
            OpKind::Linear(weight, _) | OpKind::LmHead(weight) => {
                let [out, inp] = workspace.get([op.out, op.inp])?;
                let weight = weights[weight.index].matrix();
                let args = matmul::ForwardPacked { out: out.view_mut(), inp: inp.view(), weight };
                matmul::forward_packed(kernels, args)
            }
            OpKind::QkvBias(bias) => {
                let qkv = workspace.in_place(op.inp, op.out)?;
                self.qkv.bias().forward(kernels, weights[bias.index].vector(), qkv)
            }
            OpKind::QkNorm(norms) => {
                workspace.in_place(op.inp, op.out)?;
                let [qkv, inp, rstd] = workspace.get([op.out, op.extra(0), op.extra(1)])?;
                let norms = norms.map(|norm| weights[norm.index].vector());
                self.qkv.norm().forward(kernels, norms, qkv, QkNormActivations { inp, rstd })
            }
            OpKind::Rope => self.rotate(workspace.in_place(op.inp, op.out)?),
            OpKind::Attention => {
                let [out, qkv] = workspace.get([op.out, op.inp])?;
                self.attend(out, qkv)
            }
            OpKind::SwiGlu => {
                let [out, inp] = workspace.get([op.out, op.inp])?;
                swiglu::forward(kernels, swiglu::Forward { out: out.view_mut(), inp: inp.view() })
            }
            OpKind::Add(residual) => workspace.add(op, residual),
        }
    }

    /// Rotates the queries and keys of each sequence by their positions in it.
    fn rotate(&self, qkv: &mut Tensor) -> Result<(), OpError> {
        let dims = self.model.context.dims();
        let (cos, sin) = self.model.context.rotary();
        for Piece { sequence, rows, .. } in self.pieces.iter() {
            let args = rope::Rotate {
                x: qkv.view_mut().rows(rows.clone()),
                cos: cos.view(),
                sin: sin.view(),
                heads: dims.heads + dims.kv_heads,
                seq_len: rows.len(),
                first_position: sequence.position,
                direction: rope::Direction::Forward,
            };
            rope::rotate(self.kernels, args)?;
        }
        Ok(())
    }

    /// Appends the new keys and values to each sequence's KV cache, and attends to it.
    fn attend(&mut self, out: &mut Tensor, qkv: &Tensor) -> Result<(), OpError> {
        let cache = self.next_cache;
        self.next_cache += 1;
        for Piece { sequence, rows, .. } in self.pieces.iter_mut() {
            let positions = sequence.position..sequence.position + rows.len();
            let args = attention::Append {
                cache: sequence.cache[cache].view_mut().rows(positions),
                qkv: qkv.view().rows(rows.clone()),
            };
            attention::append(self.kernels, args)?;
        }
        let mut sequences = Vec::with_capacity(self.pieces.len());
        for Piece { sequence, rows, .. } in self.pieces.iter() {
            sequences.push(attention::CachedSequence {
                cache: sequence.cache[cache].view(),
                first_position: sequence.position,
                new_tokens: rows.len(),
            });
        }
        let dims = self.model.context.dims();
        let args = attention::DecodeAll {
            out: out.view_mut(),
            qkv: qkv.view(),
            sequences: &sequences,
            heads: dims.heads,
            kv_heads: dims.kv_heads,
            head_dim: dims.head_dim,
            precision: self.model.context.precision(),
        };
        attention::decode_all(self.kernels, args)
    }

    fn new_stream(&self, rows: usize) -> Result<Tensor, OpError> {
        let context = &self.model.context;
        self.kernels.zeros(context.precision().stream_dtype(), &[rows, context.dims().width])
    }

    fn temporaries(&self, buffers: &DecodingBuffers, rows: usize) -> Result<Vec<Tensor>, OpError> {
        let context = &self.model.context;
        allocate(self.kernels, context.dims(), context.precision(), 1, rows, &buffers.temporaries)
    }
}
