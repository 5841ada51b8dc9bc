//! The cells of a micro-batch: the judge's executor of the operation lists in `model/program/`,
//! and the sums of the gradients (docs/internals/arithmetic.md, section 15).

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_data::{Batch, token_id};
use neuroshard_kernels::ops::cross_entropy::IGNORE_INDEX;
use neuroshard_kernels::ops::rope::Direction;
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_model::{
    BF16_LOGIT_ROWS, BackwardOp, HeadParams, LORA_FACTORS, Op, OpGradient, OpKind, OpList, ValueId,
    WeightId, compute_dtype,
};

use super::cell::{Axis, Cell, LoaderPlace, Value};
use super::kernels::Norm;
use super::program::Slot;
use super::value::{Format, Window, scaled};

/// The place of a micro-batch in its step.
#[derive(Clone, Copy, Debug)]
pub(super) struct MicroBatchIndex {
    /// The loader step of its batch.
    pub loader_step: u64,
    /// Its batch, of the step's `batches`.
    pub batch: usize,
    pub batches: usize,
    pub shard: usize,
    /// Its number within the shard.
    pub micro: usize,
}

/// The losses of a step so far. An f64 is stored as its bits.
#[derive(Default, BorshSerialize, BorshDeserialize)]
pub(super) struct LossSums {
    /// The unmasked targets.
    pub targets: u64,
    /// The chain over the current shard's tokens.
    current: u64,
    /// Each shard's chain over the batches.
    pub shards: Vec<u64>,
}

/// The operands of one run of an [`OpList`].
struct Bindings {
    /// By [`WeightId`].
    weights: Vec<Weight>,
    /// By [`ValueId`]. `None` until it is computed.
    values: Vec<Option<Value>>,
    /// The norms that have run, by the [`WeightId`] of their scale.
    norms: Vec<Option<Norm>>,
    /// The losses of each chunk of rows, and all targets, once the LM head has run.
    losses: Option<(Vec<Value>, Value)>,
}

#[derive(Clone, Copy)]
pub(super) struct Weight {
    /// As the passes read it.
    pub value: Value,
    /// The tensor index of its gradient. `None` if it is frozen.
    pub gradient: Option<usize>,
}

impl Bindings {
    fn new(list: &OpList, weights: Vec<Weight>, input: Value) -> Self {
        let mut values = vec![None; list.shapes.len()];
        values[OpList::INPUT.0] = Some(input);
        Self { norms: vec![None; weights.len()], weights, values, losses: None }
    }

    fn get(&self, id: ValueId) -> Value {
        let Some(value) = self.values[id.0] else { unreachable!("{id:?} is read too early") };
        value
    }

    fn set(&mut self, id: ValueId, value: Value) {
        self.values[id.0] = Some(value);
    }

    fn weight(&self, id: WeightId) -> Value {
        self.weights[id.index].value
    }

    fn gradient_tensor(&self, id: WeightId) -> Option<usize> {
        self.weights[id.index].gradient
    }
}

/// Builds a cell of a micro-batch.
pub(super) struct MicroBatchCell<'a> {
    pub cell: Cell<'a>,
    pub index: MicroBatchIndex,
}

impl MicroBatchCell<'_> {
    pub fn embed(&mut self) {
        let table = self.weight(0).value;
        let tokens = self.tokens(input_ids);
        let rows = self.cell.embedding("the embedding lookup", table, tokens);
        let stream = self.cell.cast(rows, DType::F32);
        self.cell.store(Slot::Stream(0), stream);
    }

    pub fn forward(&mut self, layer: usize) {
        let block = &self.cell.program.model.block;
        let weights = self.block_weights(layer);
        let mut bindings = Bindings::new(block, weights, self.cell.load(Slot::Stream(layer)));
        self.run_forward(&block.forward, &mut bindings);
        let stream = self.cell.cut("the cut of the stream", layer + 1, bindings.get(block.output));
        self.cell.store(Slot::Stream(layer + 1), stream);
    }

    /// The head and the loss, forward and backward.
    pub fn head(&mut self) {
        let program = self.cell.program;
        let head = &program.model.head;
        let final_norm = self.weight(program.weights.final_norm);
        let mut lm_head = self.weight(program.weights.lm_head.unwrap_or(0));
        lm_head.gradient = lm_head.gradient.map(|_| program.head_gradient());
        let weights = HeadParams { final_norm, lm_head };
        let stream = self.cell.take(Slot::Stream(program.plan.dims.layers));
        let mut bindings = Bindings::new(head, weights.into_vec(), stream);
        let dstream = self.run_backward(head, &mut bindings);
        self.cell.store(Slot::StreamGradient, dstream);
        let Some((losses, targets)) = bindings.losses else { unreachable!("a head has a loss") };
        let losses = self.cell.concatenate(losses, Axis::Columns);
        self.add_losses(losses, targets);
    }

    pub fn backward(&mut self, layer: usize) {
        let block = &self.cell.program.model.block;
        let weights = self.block_weights(layer);
        let mut bindings = Bindings::new(block, weights, self.cell.take(Slot::Stream(layer)));
        bindings.set(block.doutput, self.cell.load(Slot::StreamGradient));
        let dinput = self.run_backward(block, &mut bindings);
        let dinput = self.cell.cut("the cut of the gradient", layer, dinput);
        self.cell.store(Slot::StreamGradient, dinput);
    }

    pub fn embed_backward(&mut self) {
        if self.cell.program.plan.dims.trainable_rows() == 0 {
            self.cell.take(Slot::StreamGradient);
            return;
        }
        let tokens = self.tokens(input_ids);
        let existing = self.existing(Some(0));
        let dout = self.cell.take(Slot::StreamGradient);
        let dtable = self.cell.embedding_backward(tokens, dout, existing);
        self.store_gradient(Some(0), dtable);
    }

    fn run_forward(&mut self, ops: &[Op], bindings: &mut Bindings) {
        for op in ops {
            let out = self.forward_op(op, bindings);
            bindings.set(op.out, out);
        }
    }

    /// Recomputes the activations, runs the backward pass, and returns the gradient of the input.
    fn run_backward(&mut self, list: &OpList, bindings: &mut Bindings) -> Value {
        self.run_forward(list.recomputation(), bindings);
        for op in &list.backward {
            match *op {
                BackwardOp::Gradient(ref gradient) => {
                    let dinp = self.backward_op(gradient, bindings);
                    bindings.set(gradient.dinp, dinp);
                }
                BackwardOp::Sum { a, b, sum } => {
                    let value = self.cell.sum("a gradient sum", bindings.get(a), bindings.get(b));
                    bindings.set(sum, value);
                }
                BackwardOp::Round { inp, out } => {
                    bindings.set(out, self.cell.cast(bindings.get(inp), DType::Bf16));
                }
            }
        }
        bindings.get(list.dinput)
    }

    /// The output of `op`.
    fn forward_op(&mut self, op: &Op, bindings: &mut Bindings) -> Value {
        let inp = bindings.get(op.inp);
        match op.kind {
            OpKind::RmsNorm(weight) => self.norm(weight, inp, bindings),
            OpKind::Linear(weight, _) | OpKind::LmHead(weight) => {
                self.cell.matmul(weight.name, inp, bindings.weight(weight))
            }
            OpKind::FrozenLinear(weight, start) => {
                let existing = Some(bindings.get(start));
                self.cell.matmul_from(weight.name, inp, bindings.weight(weight), existing)
            }
            OpKind::LoraScale => self.cell.lora_scale(inp),
            OpKind::LoraB(factors, _) => self.cell.lora_b(factors, inp, &bindings.weights),
            OpKind::QkvBias(bias) => {
                let zeros = self.cell.zeros(Format::matrix(DType::U32, 1, inp.format.rows));
                let name = format!("the broadcast of {}", bias.name);
                let rows = self.cell.embedding(&name, bindings.weight(bias), zeros);
                self.cell.sum(&format!("the sum with {}", bias.name), inp, rows)
            }
            OpKind::QkNorm([q_norm, k_norm]) => {
                let [q, k, v] = self.split_heads(inp);
                let q = self.norm(q_norm, q, bindings);
                let k = self.norm(k_norm, k, bindings);
                self.join_heads([q, k, v])
            }
            OpKind::Rope => self.cell.rope(inp, self.place(), Direction::Forward),
            OpKind::Attention => self.cell.attention(inp, self.place()),
            OpKind::SwiGlu => self.cell.swiglu(inp),
            OpKind::Add(residual) => {
                let residual = bindings.get(residual);
                let inp = self.cell.cast(inp, residual.format.dtype);
                self.cell.sum("the residual sum", residual, inp)
            }
        }
    }

    /// Stores the gradients of an operation's weights, and returns that of its input.
    fn backward_op(&mut self, gradient: &OpGradient, bindings: &mut Bindings) -> Value {
        let OpGradient { op, dout, existing, .. } = *gradient;
        let inp = bindings.get(op.inp);
        let dout = || bindings.get(dout);
        match op.kind {
            OpKind::RmsNorm(weight) => {
                let existing = existing.map(|id| bindings.get(id));
                self.norm_backward(weight, dout(), existing, bindings)
            }
            OpKind::Linear(weight, _) | OpKind::FrozenLinear(weight, _) => {
                self.linear_backward(weight.name, bindings.weights[weight.index], inp, dout())
            }
            OpKind::LoraScale => self.cell.lora_scale(dout()),
            OpKind::LoraB(factors, _) => {
                self.lora_b_backward(factors, inp, dout(), &bindings.weights)
            }
            OpKind::QkvBias(bias) => {
                self.bias_backward(bias, dout(), bindings);
                dout()
            }
            OpKind::QkNorm([q_norm, k_norm]) => {
                let [dq, dk, dv] = self.split_heads(dout());
                let dq = self.norm_backward(q_norm, dq, None, bindings);
                let dk = self.norm_backward(k_norm, dk, None, bindings);
                self.join_heads([dq, dk, dv])
            }
            OpKind::Rope => self.cell.rope(dout(), self.place(), Direction::Inverse),
            OpKind::Attention => {
                self.cell.attention_backward(inp, bindings.get(op.out), dout(), self.place())
            }
            OpKind::SwiGlu => self.cell.swiglu_backward(inp, dout()),
            OpKind::Add(_) => unreachable!("the operands of a sum share its gradient"),
            OpKind::LmHead(weight) => self.lm_head_backward(weight, inp, bindings),
        }
    }

    fn norm(&mut self, weight: WeightId, inp: Value, bindings: &mut Bindings) -> Value {
        let norm = self.cell.rmsnorm(weight.name, inp, bindings.weight(weight));
        bindings.norms[weight.index] = Some(norm);
        norm.out
    }

    /// Queries, keys and values, with one head in each row.
    fn split_heads(&mut self, qkv: Value) -> [Value; 3] {
        let dims = &self.cell.program.plan.dims;
        let h = dims.heads;
        let k = dims.kv_heads;
        let d = dims.head_dim;
        [0..h, h..h + k, h + k..h + 2 * k].map(|heads| {
            let part = self.cell.slice(qkv, Window::new(0..qkv.format.rows, scaled(&heads, d)));
            self.cell.reshape(part, d)
        })
    }

    fn join_heads(&mut self, parts: [Value; 3]) -> Value {
        let tokens = self.cell.program.format(Slot::StreamGradient).rows;
        let parts = parts.map(|part| self.cell.reshape(part, part.format.len() / tokens));
        self.cell.concatenate(parts.into(), Axis::Columns)
    }

    /// A bias is a linear layer whose input is a column of ones.
    fn bias_backward(&mut self, bias: WeightId, dout: Value, bindings: &Bindings) {
        let tensor = bindings.gradient_tensor(bias);
        let format = Format::matrix(DType::F32, dout.format.rows, 1);
        let ones = self.cell.add("ones", format, |_, window| {
            Ok(Tensor::from_slice(&vec![1.0f32; window.rows.len()], &window.shape()))
        });
        let ones = self.cell.cast(ones, dout.format.dtype);
        let existing = self.existing(tensor).map(|dbias| self.cell.reshape(dbias, 1));
        let column = self.cell.matmul_weight_gradient(bias.name, dout, ones, existing);
        let dbias = self.cell.reshape(column, dout.format.columns);
        self.store_gradient(tensor, dbias);
    }

    pub fn linear_backward(
        &mut self,
        name: &str,
        weight: Weight,
        inp: Value,
        dout: Value,
    ) -> Value {
        if weight.gradient.is_some() {
            let existing = self.existing(weight.gradient);
            let dweight = self.cell.matmul_weight_gradient(name, dout, inp, existing);
            self.store_gradient(weight.gradient, dweight);
        }
        self.cell.matmul_input_gradient(name, dout, weight.value)
    }

    /// The input's gradient is added to `dinp`.
    fn norm_backward(
        &mut self,
        weight: WeightId,
        dout: Value,
        dinp: Option<Value>,
        bindings: &Bindings,
    ) -> Value {
        let Some(norm) = bindings.norms[weight.index] else { unreachable!("the norm has run") };
        let tensor = bindings.gradient_tensor(weight);
        let existing = [dinp, self.existing(tensor)];
        let [dinp, dweight] = self.cell.rmsnorm_backward(weight.name, norm, dout, existing);
        self.store_gradient(tensor, dweight);
        dinp
    }

    /// The logits, the loss and their gradients, in chunks of rows.
    fn lm_head_backward(&mut self, weight: WeightId, inp: Value, bindings: &mut Bindings) -> Value {
        let table = bindings.weight(weight);
        let tensor = bindings.gradient_tensor(weight);
        let targets = self.tokens(|batch| batch.targets);
        let tokens = self.index.batches as u64 * self.cell.program.plan.tokens_per_step;
        let scale = (1.0 / tokens as f64) as f32;
        let mut dtable = self.existing(tensor);
        let mut losses = Vec::new();
        let mut dinp = Vec::new();
        let cell = &mut self.cell;
        for first in (0..inp.format.rows).step_by(BF16_LOGIT_ROWS) {
            let rows = first..inp.format.rows.min(first + BF16_LOGIT_ROWS);
            let inp = cell.slice(inp, Window::new(rows.clone(), 0..inp.format.columns));
            let targets = cell.slice(targets, Window::new(0..1, rows));
            let logits = cell.matmul(weight.name, inp, table);
            let [loss, dlogits] = cell.cross_entropy(logits, targets, scale);
            losses.push(loss);
            dinp.push(cell.matmul_input_gradient(weight.name, dlogits, table));
            let dlogits = cell.trained_logits(dlogits);
            dtable = tensor.map(|_| cell.matmul_weight_gradient(weight.name, dlogits, inp, dtable));
        }
        if let Some(dtable) = dtable {
            self.store_gradient(tensor, dtable);
        }
        bindings.losses = Some((losses, targets));
        self.cell.concatenate(dinp, Axis::Rows)
    }

    /// A tensor's gradient over the shard's earlier micro-batches.
    fn existing(&mut self, tensor: Option<usize>) -> Option<Value> {
        tensor
            .filter(|_| self.index.micro > 0)
            .map(|tensor| self.cell.take(Slot::ShardGradient(tensor)))
    }

    /// Stores a gradient that includes this micro-batch. That of a whole shard enters the binary
    /// tree over the shards, and the root of that tree the chain over the batches.
    fn store_gradient(&mut self, tensor: Option<usize>, mut sum: Value) {
        let Some(tensor) = tensor else { return };
        let cell = &mut self.cell;
        let MicroBatchIndex { batch, shard, micro, .. } = self.index;
        if micro + 1 < cell.program.micro_batches_per_shard() {
            return cell.store(Slot::ShardGradient(tensor), sum);
        }
        // Each set bit of `shard` is a complete subtree to its left.
        let is_last = shard + 1 == cell.program.plan.parallel.shards;
        let levels = if is_last { usize::BITS } else { shard.trailing_ones() } as usize;
        for level in (0..levels).filter(|level| shard >> level & 1 == 1) {
            let left = cell.take(Slot::PartialGradient(tensor, level));
            sum = cell.sum("the sum over batch shards", left, sum);
        }
        if !is_last {
            return cell.store(Slot::PartialGradient(tensor, levels), sum);
        }
        if batch > 0 {
            sum = cell.sum("the sum over batches", cell.load(Slot::Gradient(tensor)), sum);
        }
        cell.store(Slot::Gradient(tensor), sum);
    }

    fn add_losses(&mut self, losses: Value, targets: Value) {
        let MicroBatchIndex { batch, shard, micro, .. } = self.index;
        let earlier = (batch + shard + micro > 0).then(|| self.cell.load(Slot::LossSums));
        let ends_shard = micro + 1 == self.cell.program.micro_batches_per_shard();
        self.cell.add_record("the sum of the losses", Slot::LossSums, move |io| {
            let mut sums: LossSums =
                earlier.map(|it| it.record(io)).transpose()?.unwrap_or_default();
            let losses = losses.on_host(io)?;
            let targets = targets.on_host(io)?;
            let counted = targets.host::<u32>().iter().filter(|target| **target != IGNORE_INDEX);
            sums.targets = sums.targets.wrapping_add(counted.count() as u64);
            let add = |sum, loss: &f32| sum + f64::from(*loss);
            let chain = losses.host().iter().fold(f64::from_bits(sums.current), add);
            sums.current = if ends_shard { 0 } else { canonical_bits(chain) };
            if ends_shard {
                sums.shards.resize(sums.shards.len().max(shard + 1), 0);
                sums.shards[shard] = canonical_bits(f64::from_bits(sums.shards[shard]) + chain);
            }
            Ok(sums)
        });
    }

    fn tokens(&mut self, pick: fn(Batch) -> Vec<u32>) -> Value {
        self.cell.tokens(self.place(), pick)
    }

    fn place(&self) -> LoaderPlace {
        let program = self.cell.program;
        let MicroBatchIndex { shard, micro, .. } = self.index;
        let first = shard * program.micro_batches_per_shard() + micro;
        LoaderPlace {
            step: self.index.loader_step,
            first,
            seq_len: program.plan.train.seq_len,
            is_synthetic: program.span.is_synthetic,
        }
    }

    /// A weight of the model itself, whether that is trained or frozen.
    fn weight(&mut self, tensor: usize) -> Weight {
        match self.cell.program.plan.dims.lora {
            Some(_) => self.cell.frozen_weight(tensor),
            None => self.trained_weight(tensor),
        }
    }

    fn trained_weight(&mut self, tensor: usize) -> Weight {
        let program = self.cell.program;
        let dtype = compute_dtype(program.plan.precision, &program.tensors[tensor].0);
        let value = self.cell.cast(self.cell.load(Slot::Weight(tensor)), dtype);
        Weight { value, gradient: Some(tensor) }
    }

    fn block_weights(&mut self, layer: usize) -> Vec<Weight> {
        let program = self.cell.program;
        let own = program.weights.blocks[layer].clone().into_vec();
        let mut weights = Vec::from_iter(own.into_iter().map(|tensor| self.weight(tensor)));
        if let Some(first) = program.find_tensor(&format!("blocks.{layer}.{}", LORA_FACTORS[0])) {
            weights.extend((first..first + LORA_FACTORS.len()).map(|it| self.trained_weight(it)));
        }
        weights
    }
}

fn input_ids(batch: Batch) -> Vec<u32> {
    batch.inputs.into_iter().map(token_id).collect()
}

/// The bits of `x`, with one pattern for every NaN.
pub(super) fn canonical_bits(x: f64) -> u64 {
    if x.is_nan() { u64::MAX } else { x.to_bits() }
}
