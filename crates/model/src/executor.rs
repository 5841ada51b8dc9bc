//! The training executor: runs the operation lists of `program/` on one micro-batch, forward and
//! backward, in preallocated buffers.

use neuroshard_kernels::ops::matmul::{AccumulatorInit, SavedInput};
use neuroshard_kernels::ops::{OpError, attention, elementwise, matmul, rmsnorm, rope, swiglu};
use neuroshard_kernels::tensor::Tensor;

use super::activations::{ActivationMode, MicroBatchActivations, Scratch};
use super::buffer_plan::BufferId;
use super::head::LmHead;
use super::lora::LoraScratch;
use super::pass::Pass;
use super::program::{
    BackwardOp, Op, OpGradient, OpKind, OpList, StackedFactors, ValueId, WeightId,
};
use super::qkv::{QkNormActivations, QkvScratch};
use super::token_sums::TokenSums;
use super::weight_cache::{BlockCache, cached_weight};
use super::workspace::{CallFrame, Storage, Workspace};
use super::{ModelError, WithContext};

/// Runs blocks and the head on the activations of a micro-batch.
pub(super) struct Executor<'a> {
    pass: Pass<'a>,
    pub workspace: Workspace<'a>,
    pub lm_head: LmHead<'a>,
    qkv: &'a mut QkvScratch,
    lora: &'a mut Option<LoraScratch>,
    cache: &'a mut BlockCache,
    /// The operations of a block whose results the backward pass will read.
    saving_ops: &'a [Op],
    sums: TokenSums,
    /// The block that is running, or the number of blocks for the head.
    layer: usize,
    frames: CallFrames,
    /// The lengths of the micro-batch's documents.
    documents: &'a [usize],
}

/// The gradients of the weights of a block or of the head.
pub(super) struct WeightGradients<'a> {
    /// By [`WeightId`]. That of a frozen matrix is empty.
    pub tensors: Vec<&'a mut Tensor>,
    /// Whether those of matrices and biases are overwritten. Those of norms always accumulate.
    pub start: AccumulatorInit,
}

impl<'a> Executor<'a> {
    /// An executor that starts at block `layer`, or at the head if that is the number of blocks.
    pub fn new(
        pass: Pass<'a>,
        layer: usize,
        acts: &'a mut MicroBatchActivations,
        scratch: &'a mut Scratch,
    ) -> Self {
        let blocks = if acts.blocks.is_empty() { &mut scratch.block } else { &mut acts.blocks };
        let frames = CallFrames {
            first_layer: acts.first_layer,
            streams: acts.residuals.len(),
            block_tensors: blocks.len(),
        };
        let storage = Storage {
            streams: &mut acts.residuals,
            blocks,
            head: &mut scratch.head,
            temporaries: &mut scratch.temporaries,
            gradients: &mut scratch.gradients,
        };
        let sums = TokenSums::new(pass.precision, pass.extents().sequences);
        let lm_head = LmHead {
            kernels: pass.kernels,
            precision: pass.precision,
            sums,
            logits: scratch.logits.as_mut(),
            targets: &mut acts.targets,
            skips_masked_rows: scratch.skips_masked_rows,
            losses: &mut acts.losses,
            loss_scale: 1.0,
            cache: scratch.weight_cache.head.as_mut(),
            tokens: scratch.token_gradients.as_mut(),
        };
        let workspace = Workspace::new(pass.kernels, storage, frames.get(&pass, layer));
        let cache = &mut scratch.weight_cache.blocks;
        let lora = &mut scratch.lora;
        let is_stored = acts.mode == ActivationMode::Stored;
        let saving_ops = if is_stored { &pass.program.block.forward[..] } else { &[] };
        let qkv = &mut scratch.qkv;
        let documents = &acts.documents;
        Self {
            pass,
            workspace,
            lm_head,
            qkv,
            lora,
            cache,
            saving_ops,
            sums,
            layer,
            frames,
            documents,
        }
    }

    /// Continues with block `layer`, or with the head if that is the number of blocks.
    pub fn switch_to(&mut self, layer: usize) {
        self.layer = layer;
        self.workspace.frame = self.frames.get(&self.pass, layer);
    }

    /// Runs `ops` of the current list. A final addition stays pending; see [`Workspace::flush`].
    pub fn forward(&mut self, ops: &[Op], weights: &[&Tensor]) -> Result<(), ModelError> {
        for op in ops {
            self.forward_op(op, weights).with_context(|| self.place(op.kind.label()))?;
        }
        Ok(())
    }

    /// Runs `ops` of the current block again, for the backward pass that follows.
    pub fn recompute(&mut self, ops: &'a [Op], weights: &[&Tensor]) -> Result<(), ModelError> {
        self.saving_ops = ops;
        self.forward(ops, weights)
    }

    /// Runs the backward pass of the current list, `list`. The gradient of the stream is that of
    /// its output on entry, and that of its input on exit.
    pub fn backward(
        &mut self,
        list: &OpList,
        weights: &[&Tensor],
        grads: &mut WeightGradients<'_>,
    ) -> Result<(), ModelError> {
        for op in &list.backward {
            let (label, result) = match *op {
                BackwardOp::Gradient(ref gradient) => {
                    (gradient.op.kind.label(), self.backward_op(gradient, weights, grads))
                }
                BackwardOp::Sum { a, b, sum } => ("sum", self.sum(a, b, sum)),
                BackwardOp::Round { inp, out } => ("residual add", self.round(inp, out)),
            };
            result.with_context(|| self.place(label) + " backward")?;
        }
        let moved = self.workspace.move_to(list.dinput, BufferId::StreamGradient);
        moved.with_context(|| self.place("input gradient"))
    }

    /// Such as `block 3, ffn_in`.
    pub fn place(&self, label: &str) -> String {
        if self.layer == self.pass.dims.layers {
            return label.to_owned();
        }
        format!("block {}, {label}", self.layer)
    }

    fn forward_op(&mut self, op: &Op, weights: &[&Tensor]) -> Result<(), OpError> {
        let Self { pass, workspace, qkv: qkv_scratch, lm_head, .. } = self;
        let Pass { kernels, precision, dims, .. } = *pass;
        match op.kind {
            OpKind::RmsNorm(weight) => workspace.rmsnorm(op, weights[weight.index], dims.norm_eps),
            OpKind::Linear(weight, _) => self.linear_forward(op, weight, weights),
            OpKind::FrozenLinear(weight, start) => {
                workspace.in_place(start, op.out)?;
                let [out, inp] = workspace.get([op.out, op.inp])?;
                let weight = weights[weight.index].view();
                let args =
                    matmul::Forward { out: out.view_mut(), inp: inp.view(), weight, precision };
                matmul::forward_from(kernels, args, AccumulatorInit::Existing)
            }
            OpKind::LoraScale => self.lora_scale(op.inp, op.out),
            OpKind::LoraB(factors, _) => self.lora_b_forward(op, factors, weights),
            OpKind::QkvBias(bias) => {
                let qkv = workspace.in_place(op.inp, op.out)?;
                qkv_scratch.bias().forward(kernels, weights[bias.index], qkv)
            }
            OpKind::QkNorm(norms) => {
                workspace.in_place(op.inp, op.out)?;
                let [qkv, inp, rstd] = workspace.get([op.out, op.extra(0), op.extra(1)])?;
                let norms = norms.map(|norm| weights[norm.index]);
                qkv_scratch.norm().forward(kernels, norms, qkv, QkNormActivations { inp, rstd })
            }
            OpKind::Rope => {
                let qkv = workspace.in_place(op.inp, op.out)?;
                pass.rotate(qkv, self.documents, rope::Direction::Forward)
            }
            OpKind::Attention => {
                let [out, lse, qkv] = workspace.get([op.out, op.extra(0), op.inp])?;
                let args = attention::Forward {
                    out: out.view_mut(),
                    lse: lse.view_mut(),
                    qkv: qkv.view(),
                    extents: pass.extents(),
                    precision,
                };
                attention::forward_varlen(kernels, args, self.documents)
            }
            OpKind::SwiGlu => {
                let [out, inp] = workspace.get([op.out, op.inp])?;
                swiglu::forward(kernels, swiglu::Forward { out: out.view_mut(), inp: inp.view() })
            }
            OpKind::Add(residual) => workspace.add(op, residual),
            OpKind::LmHead(weight) => {
                let [inp] = workspace.get([op.inp])?;
                lm_head.losses(inp, weights[weight.index])
            }
        }
    }

    fn lora_scale(&mut self, inp: ValueId, out: ValueId) -> Result<(), OpError> {
        let values = self.workspace.in_place(inp, out)?;
        LoraScratch::required(self.lora).scale(self.pass.kernels, values)
    }

    fn lora_b_forward(
        &mut self,
        op: &Op,
        factors: StackedFactors,
        weights: &[&Tensor],
    ) -> Result<(), OpError> {
        let Pass { kernels, precision, .. } = self.pass;
        let [out, inp] = self.workspace.get([op.out, op.inp])?;
        LoraScratch::required(self.lora).forward(
            kernels,
            factors,
            out,
            inp,
            |index, mut out, inp| {
                let weight = weights[index].view();
                matmul::forward(
                    kernels,
                    matmul::Forward { out: out.reborrow(), inp, weight, precision },
                )
            },
        )
    }

    fn linear_forward(
        &mut self,
        op: &Op,
        weight: WeightId,
        weights: &[&Tensor],
    ) -> Result<(), OpError> {
        let Pass { kernels, precision, .. } = self.pass;
        let saved = self.saved_input(op);
        let [out, inp] = self.workspace.get([op.out, op.inp])?;
        let entry = self.cache.entry(self.layer, weight.index);
        let args = matmul::LinearForward {
            out: out.view_mut(),
            inp: inp.view_mut(),
            saved,
            weight: cached_weight(kernels, entry, self.layer, weights[weight.index])?,
            precision,
        };
        matmul::linear_forward(kernels, args)
    }

    /// What the linear layer `op` leaves in its input. It may overwrite it only if nothing but its
    /// own weight gradient reads it again. Attention, for one, needs its output as it was.
    fn saved_input(&self, op: &Op) -> SavedInput {
        let is_exclusive = self.workspace.frame.plan.is_saved_for_one_op(op.inp);
        if is_exclusive && self.saving_ops.contains(op) && self.fuses_weight_gradients() {
            SavedInput::ForBackward
        } else {
            SavedInput::Unchanged
        }
    }

    /// Whether one call computes both gradients of a linear layer.
    fn fuses_weight_gradients(&self) -> bool {
        let rows = self.pass.sequences * self.pass.seq_len;
        self.sums.is_one_call(rows)
    }

    fn backward_op(
        &mut self,
        gradient: &OpGradient,
        weights: &[&Tensor],
        grads: &mut WeightGradients<'_>,
    ) -> Result<(), OpError> {
        let OpGradient { op, dout, dinp, .. } = *gradient;
        let kernels = self.pass.kernels;
        match op.kind {
            OpKind::RmsNorm(weight) => {
                self.rmsnorm_backward(gradient, weights[weight.index], grads.tensors[weight.index])
            }
            OpKind::Linear(weight, _) => self.linear_backward(gradient, weight, weights, grads),
            OpKind::FrozenLinear(weight, _) => {
                self.frozen_backward(gradient, weights[weight.index])
            }
            OpKind::LoraScale => self.lora_scale(dout, dinp),
            OpKind::LoraB(factors, _) => {
                let values = self.workspace.get([dinp, dout, op.inp])?;
                let lora = LoraScratch::required(self.lora);
                lora.backward(kernels, self.sums, factors, values, weights, grads)
            }
            OpKind::QkvBias(bias) => {
                let dqkv = self.workspace.in_place(dout, dinp)?;
                let dbias = &mut *grads.tensors[bias.index];
                self.qkv.bias().backward(kernels, self.sums, dqkv, dbias, grads.start)
            }
            OpKind::QkNorm(norms) => {
                self.workspace.in_place(dout, dinp)?;
                let [dqkv, inp, rstd] = self.workspace.get([dinp, op.extra(0), op.extra(1)])?;
                let scales = norms.map(|norm| weights[norm.index]);
                let saved = QkNormActivations { inp, rstd };
                self.qkv.norm().backward(kernels, self.sums, scales, saved, dqkv, grads.pair(norms))
            }
            OpKind::Rope => {
                let dqkv = self.workspace.in_place(dout, dinp)?;
                self.pass.rotate(dqkv, self.documents, rope::Direction::Inverse)
            }
            OpKind::Attention => self.attention_backward(gradient),
            OpKind::SwiGlu => {
                let [dinp, dout, inp] = self.workspace.get([dinp, dout, op.inp])?;
                let args =
                    swiglu::Backward { dinp: dinp.view_mut(), dout: dout.view(), inp: inp.view() };
                swiglu::backward(kernels, args)
            }
            OpKind::Add(_) => unreachable!("the operands of a sum share its gradient"),
            OpKind::LmHead(weight) => {
                let [dinp, inp] = self.workspace.get([dinp, op.inp])?;
                let dweight = &mut *grads.tensors[weight.index];
                self.lm_head.backward(inp, weights[weight.index], dinp, dweight, grads.start)
            }
        }
    }

    fn rmsnorm_backward(
        &mut self,
        gradient: &OpGradient,
        weight: &Tensor,
        dweight: &mut Tensor,
    ) -> Result<(), OpError> {
        let OpGradient { op, dout, dinp, existing } = *gradient;
        if let Some(existing) = existing {
            self.workspace.in_place(existing, dinp)?;
        }
        let [dinp, dout, inp, rstd] = self.workspace.get([dinp, dout, op.inp, op.extra(0)])?;
        if existing.is_none() {
            elementwise::fill(self.pass.kernels, dinp.view_mut(), 0.0)?;
        }
        let args = rmsnorm::Backward {
            dinp: dinp.view_mut(),
            dweight: dweight.view_mut(),
            dout: dout.view(),
            inp: inp.view(),
            weight: weight.view(),
            rstd: rstd.view(),
        };
        self.sums.rmsnorm_backward(self.pass.kernels, args)
    }

    fn linear_backward(
        &mut self,
        gradient: &OpGradient,
        weight: WeightId,
        weights: &[&Tensor],
        grads: &mut WeightGradients<'_>,
    ) -> Result<(), OpError> {
        let Pass { kernels, precision, .. } = self.pass;
        let OpGradient { op, dout, dinp, .. } = *gradient;
        let saved = self.saved_input(&op);
        let is_fused = self.fuses_weight_gradients();
        let [dinp, dout, inp] = self.workspace.get([dinp, dout, op.inp])?;
        let gradient = matmul::LinearGradient {
            dweight: grads.tensors[weight.index].view_mut(),
            inp: inp.view(),
            saved,
            start: grads.start,
        };
        let entry = self.cache.entry(self.layer, weight.index);
        let args = matmul::LinearBackward {
            dinp: dinp.view_mut(),
            dout: dout.view(),
            weight: cached_weight(kernels, entry, self.layer, weights[weight.index])?,
            gradient: is_fused.then_some(gradient),
            precision,
        };
        matmul::linear_backward(kernels, args)?;
        if is_fused {
            return Ok(());
        }
        let args = matmul::BackwardWeight {
            dweight: grads.tensors[weight.index].view_mut(),
            dout: dout.view(),
            inp: inp.view(),
            precision,
            start: grads.start,
        };
        self.sums.backward_weight(kernels, args)
    }

    fn frozen_backward(&mut self, gradient: &OpGradient, weight: &Tensor) -> Result<(), OpError> {
        let [dinp, dout] = self.workspace.get([gradient.dinp, gradient.dout])?;
        let args = matmul::BackwardInput {
            dinp: dinp.view_mut(),
            dout: dout.view(),
            weight: weight.view(),
            precision: self.pass.precision,
        };
        matmul::backward_input(self.pass.kernels, args)
    }

    fn attention_backward(&mut self, gradient: &OpGradient) -> Result<(), OpError> {
        let OpGradient { op, dout, dinp, .. } = *gradient;
        let [dqkv, dout, out, lse, qkv] =
            self.workspace.get([dinp, dout, op.out, op.extra(0), op.inp])?;
        let args = attention::Backward {
            dqkv: dqkv.view_mut(),
            dout: dout.view(),
            out: out.view(),
            lse: lse.view(),
            qkv: qkv.view(),
            extents: self.pass.extents(),
            precision: self.pass.precision,
        };
        attention::backward_varlen(self.pass.kernels, args, self.documents)
    }

    fn sum(&mut self, a: ValueId, b: ValueId, sum: ValueId) -> Result<(), OpError> {
        self.workspace.in_place(a, sum)?;
        let [sum, b] = self.workspace.get([sum, b])?;
        elementwise::add(self.pass.kernels, sum.view_mut(), b.view())
    }

    fn round(&mut self, inp: ValueId, out: ValueId) -> Result<(), OpError> {
        let [out, inp] = self.workspace.get([out, inp])?;
        elementwise::round(self.pass.kernels, out.view_mut(), inp.view())
    }
}

impl WeightGradients<'_> {
    fn pair(&mut self, weights: [WeightId; 2]) -> [&mut Tensor; 2] {
        let Ok(pair) = self.tensors.get_disjoint_mut(weights.map(|weight| weight.index)) else {
            unreachable!("a weight is used once")
        };
        pair.map(|tensor| &mut **tensor)
    }
}

/// Locates each block and the head in the [`Storage`].
#[derive(Clone, Copy)]
struct CallFrames {
    first_layer: usize,
    streams: usize,
    /// The saved values of all blocks of the range, or of one if the blocks share them.
    block_tensors: usize,
}

impl CallFrames {
    fn get<'a>(self, pass: &Pass<'a>, layer: usize) -> CallFrame<'a> {
        let position = layer - self.first_layer;
        let (plan, first_saved) = if layer == pass.dims.layers {
            (&pass.buffers.head, self.block_tensors)
        } else {
            let plan = &pass.buffers.block;
            (plan, position * plan.saved.len() % self.block_tensors)
        };
        let input = position % self.streams;
        CallFrame { plan, input, output: (input + 1) % self.streams, first_saved }
    }
}
