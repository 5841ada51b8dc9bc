//! Runs a micro-batch through parts of the model: embedding, blocks, head, and backward.
//!
//! The caller provides the weights: all of them, a stage's, or one block at a time. Results do not
//! depend on the split, because the fused residual add and norm is bitwise identical to the
//! separate operations. A block's weights and gradients are in canonical order, followed by those
//! of its adapter.

use std::ops::Range;

use neuroshard_data::{DOCUMENT_START, document_lengths};
use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::{
    Kernels, OpError, Profile, attention, cut, elementwise, embedding, rope,
};
use neuroshard_kernels::tensor::{Tensor, View};

use super::activations::{ActivationMode, MicroBatchActivations, Scratch};
use super::buffer_plan::{BufferId, BufferPlan};
use super::config::Dims;
use super::executor::{Executor, WeightGradients};
use super::lowered::BatchShape;
use super::neurollm::MicroBatch;
use super::params::HeadParams;
use super::program::{Call, ModelProgram, Op};
use super::{ModelError, WithContext};

/// The sizes of a model, its profile, its program and its rotary tables.
#[derive(Debug)]
pub struct ModelContext {
    dims: Dims,
    precision: Profile,
    program: ModelProgram,
    cos: Tensor,
    sin: Tensor,
}

/// Values that all parts of a pass share.
#[derive(Clone, Copy, Debug)]
pub struct Pass<'a> {
    /// The device.
    pub kernels: &'a dyn Kernels,
    /// The sizes of the model.
    pub dims: &'a Dims,
    /// The profile of matmuls.
    pub precision: Profile,
    /// `(P, D/2)`: cosines by position.
    pub cos: &'a Tensor,
    /// `(P, D/2)`: sines by position.
    pub sin: &'a Tensor,
    /// Sequences (B).
    pub sequences: usize,
    /// Tokens in a sequence (T).
    pub seq_len: usize,
    pub(super) program: &'a ModelProgram,
}

impl ModelContext {
    /// Its tensors, which never change.
    pub fn constants(&self) -> [View<'_>; 2] {
        [self.cos.view(), self.sin.view()]
    }

    /// The context for sequences of at most `positions` tokens.
    pub fn new(
        kernels: &dyn Kernels,
        dims: Dims,
        precision: Profile,
        positions: usize,
    ) -> Result<Self, ModelError> {
        let (cos, sin) = rotary_tables(&dims, 0..positions);
        let load = |host: Tensor| elementwise::to_device(kernels, host.view());
        let cos = load(cos).with_context(|| "rotary tables".into())?;
        let sin = load(sin).with_context(|| "rotary tables".into())?;
        let program = ModelProgram::new(&dims, precision);
        Ok(Self { dims, precision, program, cos, sin })
    }

    /// The sizes of the model.
    pub fn dims(&self) -> &Dims {
        &self.dims
    }

    /// The profile of matmuls.
    pub fn precision(&self) -> Profile {
        self.precision
    }

    /// Maximum length of a sequence, in tokens.
    pub fn positions(&self) -> usize {
        self.cos.shape()[0]
    }

    pub(super) fn program(&self) -> &ModelProgram {
        &self.program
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
        let sequences = acts.sequences;
        let seq_len = acts.seq_len;
        if seq_len > self.positions() {
            return Err(ModelError::TooLong { tokens: seq_len, room: self.positions() });
        }
        let Self { dims, precision, program, cos, sin } = self;
        let precision = *precision;
        Ok(Pass { kernels, dims, precision, cos, sin, sequences, seq_len, program })
    }
}

impl Pass<'_> {
    /// Copies tokens, targets and the boundaries of documents into `acts`.
    pub fn load(
        &self,
        batch: MicroBatch<'_>,
        acts: &mut MicroBatchActivations,
    ) -> Result<(), ModelError> {
        acts.documents = document_lengths(batch.tokens, self.seq_len);
        let tokens = Vec::from_iter(batch.tokens.iter().map(|token| token & !DOCUMENT_START));
        if let Some((set, tensor)) = self.dims.lora_tokens().zip(acts.adapter_rows.as_mut()) {
            let rows = Vec::from_iter(tokens.iter().map(|token| set.row(*token)));
            let rows = View::from_slice(&rows, &[rows.len()]);
            elementwise::copy(self.kernels, tensor.view_mut(), rows)
                .with_context(|| "tokens".into())?;
        }
        let pieces = [(&tokens[..], &mut acts.tokens), (batch.targets, &mut acts.targets)];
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

    /// Runs the blocks `layers` with their `weights`, and then [`Self::head_forward`] if `head` is
    /// given. The stream is rounded at cuts, unless only forward runs.
    pub fn forward(
        &self,
        layers: Range<usize>,
        weights: &[Vec<&Tensor>],
        head: Option<HeadParams<&Tensor>>,
        acts: &mut MicroBatchActivations,
        scratch: &mut Scratch,
    ) -> Result<(), ModelError> {
        let mode = acts.mode;
        let mut executor = Executor::new(*self, layers.start, acts, scratch);
        let lowered = executor.lowered;
        let block = &lowered.block.calls;
        let calls =
            if mode == ActivationMode::Recomputed { &block.output_only } else { &block.forward };
        let mut entry = None;
        for (layer, weights) in layers.clone().zip(weights) {
            executor.enter(layer, entry, weights)?;
            let first = usize::from(entry.is_some());
            let is_cut = mode != ActivationMode::ForwardOnly && self.dims.is_cut(layer + 1);
            entry = match layer + 1 < layers.end {
                _ if is_cut => None,
                true => lowered.block.entry,
                false => head.and(lowered.head.entry),
            };
            executor.forward(&calls[first..calls.len() - usize::from(entry.is_some())], weights)?;
            let copied = executor.workspace.copy_to(block.output, BufferId::Output);
            copied.with_context(|| executor.place("output"))?;
            if is_cut {
                self.cut(layer + 1, &mut executor, BufferId::Output)?;
            }
        }
        let Some(weights) = head.map(HeadParams::into_vec) else { return Ok(()) };
        executor.enter(self.dims.layers, entry, &weights)?;
        let first = usize::from(entry.is_some());
        executor.forward(&lowered.head.calls.recomputation[first..], &weights)
    }

    /// Runs the head up to the input of the LM head. [`Self::losses`] or [`Self::head_backward`]
    /// continues from there.
    pub fn head_forward(
        &self,
        weights: HeadParams<&Tensor>,
        acts: &mut MicroBatchActivations,
        scratch: &mut Scratch,
    ) -> Result<(), ModelError> {
        self.forward(self.dims.layers..self.dims.layers, &[], Some(weights), acts, scratch)
    }

    /// Computes the loss of each token.
    pub fn losses(
        &self,
        weights: HeadParams<&Tensor>,
        acts: &mut MicroBatchActivations,
        scratch: &mut Scratch,
    ) -> Result<(), ModelError> {
        let mut executor = Executor::new(*self, self.dims.layers, acts, scratch);
        executor.forward(&[Call::Forward(self.lm_head_op())], &weights.into_vec())
    }

    /// Like [`Self::losses`], but returns the logits `(N, V)` instead.
    pub(super) fn logits(
        &self,
        lm_head: &Tensor,
        acts: &mut MicroBatchActivations,
        scratch: &mut Scratch,
    ) -> Result<Vec<f32>, OpError> {
        let mut all = Vec::with_capacity(acts.rows() * self.dims.vocab);
        self.visit_logits(lm_head, acts, scratch, &mut |rows| all.extend(rows))?;
        Ok(all)
    }

    /// Like [`Self::losses`], but returns the likeliest next token of each row instead.
    pub fn likeliest_tokens(
        &self,
        lm_head: &Tensor,
        acts: &mut MicroBatchActivations,
        scratch: &mut Scratch,
    ) -> Result<Vec<u32>, OpError> {
        let mut tokens = Vec::new();
        self.visit_logits(lm_head, acts, scratch, &mut |rows| {
            tokens.extend(rows.chunks(self.dims.vocab).map(crate::decode::logprobs::likeliest));
        })?;
        Ok(tokens)
    }

    fn visit_logits(
        &self,
        lm_head: &Tensor,
        acts: &mut MicroBatchActivations,
        scratch: &mut Scratch,
        visit: &mut dyn FnMut(Vec<f32>),
    ) -> Result<(), OpError> {
        let mut executor = Executor::new(*self, self.dims.layers, acts, scratch);
        let [inp] = executor.workspace.get([self.lm_head_op().inp]);
        executor.lm_head.visit_logits(inp, lm_head, visit)
    }

    /// Computes the loss of each token, and the gradients of `scale` times their sum. Adds them to
    /// `grads`, unless `start` overwrites the matrix. The last stream becomes its own gradient.
    pub fn head_backward(
        &self,
        weights: HeadParams<&Tensor>,
        scale: f32,
        acts: &mut MicroBatchActivations,
        scratch: &mut Scratch,
        grads: HeadParams<&mut Tensor>,
        start: AccumulatorInit,
    ) -> Result<(), ModelError> {
        let mut grads = WeightGradients { tensors: grads.into_vec(), start };
        let mut executor = Executor::new(*self, self.dims.layers, acts, scratch);
        executor.lm_head.loss_scale = scale;
        executor.backward(&weights.into_vec(), &mut grads)
    }

    /// Adds the gradients of block `layer` to `grads`, unless `start` overwrites the matrices. The
    /// last stream holds the block's output gradient on entry and its input gradient on exit.
    pub fn backward(
        &self,
        layer: usize,
        weights: &[&Tensor],
        acts: &mut MicroBatchActivations,
        scratch: &mut Scratch,
        grads: Vec<&mut Tensor>,
        start: AccumulatorInit,
    ) -> Result<(), ModelError> {
        let mut grads = WeightGradients { tensors: grads, start };
        let recomputes = acts.mode == ActivationMode::Recomputed;
        let mut executor = Executor::new(*self, layer, acts, scratch);
        if recomputes {
            executor.forward(&executor.lowered.block.calls.recomputation, weights)?;
        }
        executor.backward(weights, &mut grads)?;
        if self.dims.is_cut(layer) {
            self.cut(layer, &mut executor, BufferId::StreamGradient)?;
        }
        Ok(())
    }

    /// Rounds `stream`: the residual stream before block `layer`, or its gradient.
    fn cut(
        &self,
        layer: usize,
        executor: &mut Executor<'_>,
        stream: BufferId,
    ) -> Result<(), ModelError> {
        let stream = executor.workspace.buffer(stream);
        cut::round(self.kernels, stream.view_mut()).with_context(|| format!("block {layer}, cut"))
    }

    /// Adds the gradient of the embedding's trained rows to `dtable`, from the last stream.
    pub fn embed_backward(
        &self,
        acts: &MicroBatchActivations,
        scratch: &mut Scratch,
        dtable: &mut Tensor,
    ) -> Result<(), ModelError> {
        let Some(dresidual) = acts.residuals.last() else {
            unreachable!("a micro-batch has a residual stream")
        };
        let place = || "embedding backward".into();
        let add_to = |dtable: &mut Tensor| {
            let args = embedding::Backward {
                dtable: dtable.view_mut(),
                tokens: acts.gradient_rows().view(),
                dout: dresidual.view(),
            };
            embedding::backward(self.kernels, args).with_context(place)
        };
        let Some(tokens) = &mut scratch.token_gradients else { return add_to(dtable) };
        let padded = tokens.pad(self.kernels, dtable).with_context(place)?;
        add_to(padded)?;
        let trained = padded.view().rows(0..dtable.shape()[0]);
        elementwise::copy(self.kernels, dtable.view_mut(), trained).with_context(place)
    }

    /// The results that are still in memory after block `layer` has run without a backward pass,
    /// in order. Each has a description such as `matmul and rope of layer 3 (qkv)`.
    pub fn block_results<'t>(
        &self,
        layer: usize,
        acts: &'t MicroBatchActivations,
        scratch: &'t Scratch,
    ) -> Vec<(String, &'t Tensor)> {
        let output = &acts.residuals[acts.residual_index(layer + 1)];
        let place = format!("of layer {layer}");
        let plan = &acts.lowered.block.plan;
        results(&self.program.block.forward, plan, &scratch.block, output, &place)
    }

    /// Like [`Self::block_results`], after [`Self::losses`]. The last result is the losses.
    pub fn head_results<'t>(
        &self,
        acts: &'t MicroBatchActivations,
        scratch: &'t Scratch,
    ) -> Vec<(String, &'t Tensor)> {
        let ops = &self.program.head.forward;
        results(ops, &acts.lowered.head.plan, &scratch.head, &acts.losses, "after the last layer")
    }

    fn lm_head_op(&self) -> Op {
        let ops = &self.program.head.forward;
        ops[ops.len() - 1]
    }

    /// The shape of the micro-batch, for the operands of its blocks.
    pub(super) fn batch_shape(&self) -> BatchShape<'_> {
        let Self { dims, precision, sequences, seq_len, .. } = *self;
        BatchShape { dims, precision, sequences, seq_len, logit_rows: 0 }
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

    /// RoPE, with positions that restart in each document. `documents` has their lengths.
    pub(super) fn rotate(
        &self,
        qkv: &mut Tensor,
        documents: &[usize],
        direction: rope::Direction,
    ) -> Result<(), OpError> {
        let args = rope::Rotate {
            x: qkv.view_mut(),
            cos: self.cos.view(),
            sin: self.sin.view(),
            heads: self.dims.heads + self.dims.kv_heads,
            positions: &Vec::from_iter(documents.iter().map(|&length| 0..length)),
            direction,
        };
        rope::rotate(self.kernels, args)
    }
}

/// The outputs of `ops` that end up in `saved` or `output`. Each is described by the operations
/// since the previous one.
fn results<'t>(
    ops: &[Op],
    plan: &BufferPlan,
    saved: &'t [Tensor],
    output: &'t Tensor,
    place: &str,
) -> Vec<(String, &'t Tensor)> {
    let mut results = Vec::new();
    let mut first = 0;
    for (index, op) in ops.iter().enumerate() {
        let buffer = plan.buffer(op.out);
        let is_overwritten = ops[index + 1..].iter().any(|later| plan.buffer(later.out) == buffer);
        let tensor = match buffer {
            BufferId::Saved(index) if !is_overwritten => &saved[index],
            BufferId::Output => output,
            _ => continue,
        };
        let names: Vec<_> = ops[first..=index].iter().map(|op| op.kind.signature().name).collect();
        let label = ops[first].kind.label();
        results.push((format!("{} {place} ({label})", names.join(" and ")), tensor));
        first = index + 1;
    }
    results
}

/// Cosines and sines `(positions, D/2)`, computed in f64 in software and rounded once. They
/// include YaRN's attention factor, so the same tables also give the gradient.
pub fn rotary_tables(dims: &Dims, positions: impl Iterator<Item = usize>) -> (Tensor, Tensor) {
    let frequencies: Vec<_> = (0..dims.head_dim / 2).map(|i| dims.rope_frequency(i)).collect();
    let angles = positions.flat_map(|p| frequencies.iter().map(move |f| p as f64 * f));
    let factor = dims.rope_attention_factor();
    let round = |value: f64| (value * factor) as f32;
    let (cos, sin): (Vec<_>, Vec<_>) =
        angles.map(|angle| (round(libm::cos(angle)), round(libm::sin(angle)))).unzip();
    let shape = [cos.len() / frequencies.len(), frequencies.len()];
    (Tensor::from_slice(&cos, &shape), Tensor::from_slice(&sin, &shape))
}
