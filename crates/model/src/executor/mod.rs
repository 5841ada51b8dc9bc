//! The training executor: runs the calls of `program/` on one micro-batch, forward and backward, in
//! preallocated buffers.

mod linear;

use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::{
    OpError, attention, elementwise, matmul, rmsnorm, rope, swiglu, with_label,
};
use neuroshard_kernels::tensor::Tensor;

use super::activations::{MicroBatchActivations, Scratch};
use super::buffer_plan::BufferId;
use super::head::LmHead;
use super::lora::LoraScratch;
use super::lowered::{LoweredList, LoweredModel};
use super::pass::Pass;
use super::program::{
    AddNorm, BackwardOp, Call, Op, OpGradient, OpKind, StackedFactors, ValueId, WeightId,
};
use super::qkv::{QkNormActivations, QkvScratch};
use super::token_sums::TokenSums;
use super::weight_cache::BlockCache;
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
    pub lowered: &'a LoweredModel,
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
        let lowered = &acts.lowered;
        let frame = frames.get(lowered, pass.dims.layers, layer);
        let workspace = Workspace::new(pass.kernels, storage, frame);
        let cache = &mut scratch.weight_cache.blocks;
        let lora = &mut scratch.lora;
        let qkv = &mut scratch.qkv;
        let documents = &acts.documents;
        Self { pass, workspace, lm_head, qkv, lora, cache, lowered, sums, layer, frames, documents }
    }

    /// Continues with block `layer`, or with the head if that is the number of blocks. An `entry`
    /// runs in place of the last call of the current block, and of the first call of that list.
    pub fn enter(
        &mut self,
        layer: usize,
        entry: Option<AddNorm>,
        weights: &[&Tensor],
    ) -> Result<(), ModelError> {
        let adding = self.workspace.frame;
        self.layer = layer;
        self.workspace.frame = self.frames.get(self.lowered, self.pass.dims.layers, layer);
        let Some(call) = entry else { return Ok(()) };
        with_label(self.pass.kernels, call.weight.name, || self.add_norm(&call, adding, weights))
            .with_context(|| self.place(call.weight.name))
    }

    /// Runs forward `calls` of the current list.
    pub fn forward(&mut self, calls: &[Call], weights: &[&Tensor]) -> Result<(), ModelError> {
        let mut none = WeightGradients { tensors: Vec::new(), start: AccumulatorInit::Zero };
        for call in calls {
            self.run(call, weights, &mut none).with_context(|| self.place(call.label()))?;
        }
        Ok(())
    }

    /// Runs the backward pass of the current list. The gradient of the stream is that of its output
    /// on entry, and that of its input on exit.
    pub fn backward(
        &mut self,
        weights: &[&Tensor],
        grads: &mut WeightGradients<'_>,
    ) -> Result<(), ModelError> {
        let calls = &self.list().calls;
        for call in &calls.backward {
            let result = self.run(call, weights, grads);
            result.with_context(|| self.place(call.label()) + " backward")?;
        }
        self.workspace.move_to(calls.dinput, BufferId::StreamGradient);
        Ok(())
    }

    fn list(&self) -> &'a LoweredList {
        if self.layer == self.pass.dims.layers { &self.lowered.head } else { &self.lowered.block }
    }

    fn run(
        &mut self,
        call: &Call,
        weights: &[&Tensor],
        grads: &mut WeightGradients<'_>,
    ) -> Result<(), OpError> {
        with_label(self.pass.kernels, call.label(), || match *call {
            Call::Forward(op) => self.forward_op(&op, weights),
            Call::Backward(BackwardOp::Gradient(it)) => self.backward_op(&it, weights, grads),
            Call::Backward(BackwardOp::Sum { a, b, sum }) => self.sum(a, b, sum),
            Call::Backward(BackwardOp::Round { inp, out }) => self.round(inp, out),
            Call::InputGradient { weight, dinp, dout } => {
                self.input_gradient(weight, weights, dinp, dout)
            }
            Call::WeightGradient { weight, dout, inp } => {
                self.weight_gradient(grads.tensors[weight.index], grads.start, dout, inp)
            }
            Call::AddNorm(call) => self.add_norm(&call, self.workspace.frame, weights),
            Call::Prepare { inp, by_rows, by_columns, .. } => {
                self.prepare(inp, by_rows, by_columns)
            }
            Call::PreparedHead { gradient, operands } => {
                self.prepared_head(&gradient, operands, weights, grads)
            }
        })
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
                let [out, inp] = workspace.get([op.out, op.inp]);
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
                let [qkv, inp, rstd] = workspace.get([op.out, op.extra(0), op.extra(1)]);
                let norms = norms.map(|norm| weights[norm.index]);
                qkv_scratch.norm().forward(kernels, norms, qkv, QkNormActivations { inp, rstd })
            }
            OpKind::Rope => {
                let qkv = workspace.in_place(op.inp, op.out)?;
                pass.rotate(qkv, self.documents, rope::Direction::Forward)
            }
            OpKind::Attention => {
                let [out, lse, qkv] = workspace.get([op.out, op.extra(0), op.inp]);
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
                let [out, inp] = workspace.get([op.out, op.inp]);
                swiglu::forward(kernels, swiglu::Forward { out: out.view_mut(), inp: inp.view() })
            }
            OpKind::Add(residual) => workspace.add(op, residual),
            OpKind::LmHead(weight) => {
                let [inp] = workspace.get([op.inp]);
                lm_head.losses(inp, weights[weight.index])
            }
        }
    }

    fn add_norm(
        &mut self,
        call: &AddNorm,
        adding: CallFrame<'_>,
        weights: &[&Tensor],
    ) -> Result<(), OpError> {
        self.workspace.add_norm(call, adding, weights[call.weight.index], self.pass.dims.norm_eps)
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
        let [out, inp] = self.workspace.get([op.out, op.inp]);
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
            OpKind::Linear(..) => unreachable!("a linear layer has a call for each gradient"),
            OpKind::FrozenLinear(weight, _) => self.input_gradient(weight, weights, dinp, dout),
            OpKind::LoraScale => self.lora_scale(dout, dinp),
            OpKind::LoraB(factors, _) => {
                let values = self.workspace.get([dinp, dout, op.inp]);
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
                let [dqkv, inp, rstd] = self.workspace.get([dinp, op.extra(0), op.extra(1)]);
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
                let [dinp, dout, inp] = self.workspace.get([dinp, dout, op.inp]);
                let args =
                    swiglu::Backward { dinp: dinp.view_mut(), dout: dout.view(), inp: inp.view() };
                swiglu::backward(kernels, args)
            }
            OpKind::Add(_) => unreachable!("the operands of a sum share its gradient"),
            OpKind::LmHead(weight) => {
                let [dinp, inp] = self.workspace.get([dinp, op.inp]);
                let dweight = &mut *grads.tensors[weight.index];
                let weight = weights[weight.index];
                self.lm_head.backward(inp, weight, dinp, dweight, grads.start, None)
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
        let [dinp, dout, inp, rstd] = self.workspace.get([dinp, dout, op.inp, op.extra(0)]);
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

    fn attention_backward(&mut self, gradient: &OpGradient) -> Result<(), OpError> {
        let OpGradient { op, dout, dinp, .. } = *gradient;
        let [dqkv, dout, out, lse, qkv] =
            self.workspace.get([dinp, dout, op.out, op.extra(0), op.inp]);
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
        let [sum, b] = self.workspace.get([sum, b]);
        elementwise::add(self.pass.kernels, sum.view_mut(), b.view())
    }

    fn round(&mut self, inp: ValueId, out: ValueId) -> Result<(), OpError> {
        let [out, inp] = self.workspace.get([out, inp]);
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
    fn get(self, lowered: &LoweredModel, layers: usize, layer: usize) -> CallFrame<'_> {
        let position = layer - self.first_layer;
        let (plan, first_saved) = if layer == layers {
            (&lowered.head.plan, self.block_tensors)
        } else {
            let plan = &lowered.block.plan;
            (plan, position * plan.saved.len() % self.block_tensors)
        };
        let input = position % self.streams;
        CallFrame { plan, input, output: (input + 1) % self.streams, first_saved }
    }
}
