//! The cells of a micro-batch: NeuroLLM forward and backward, as in `model/`, and the sums of its
//! gradients (docs/ARITHMETIC.md, section 15).

use borsh::{BorshDeserialize, BorshSerialize};

use super::cell::{Axis, Cell, Value};
use super::kernels::Norm;
use super::program::Slot;
use super::value::{Format, Window, scaled};
use crate::data::Batch;
use crate::model::{BlockParams, TC_LOGIT_ROWS, compute_dtype};
use crate::ops::cross_entropy::IGNORE_INDEX;
use crate::ops::rope::Direction;
use crate::tensor::{DType, Tensor};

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

/// The activations of a block, which backward computes again.
struct Activations {
    attn_norm: Norm,
    /// Of queries and keys.
    qk_norms: Option<[Norm; 2]>,
    qkv: Value,
    heads: Value,
    residual_mid: Value,
    ffn_norm: Norm,
    ffn_in: Value,
    swiglu: Value,
}

/// Builds a cell of a micro-batch.
pub(super) struct MicroBatchCell<'a> {
    pub cell: Cell<'a>,
    pub index: MicroBatchIndex,
}

impl MicroBatchCell<'_> {
    pub fn embed(&mut self) {
        let (table, tokens) = (self.weight(0), self.tokens(|batch| batch.inputs));
        let stream = self.cell.embedding("the embedding lookup", table, tokens);
        self.cell.store(Slot::Stream(0), stream);
    }

    pub fn forward(&mut self, layer: usize) {
        let weights = self.block_weights(layer);
        let acts = self.block(self.cell.load(Slot::Stream(layer)), &weights);
        let out = self.cell.matmul("ffn_out", acts.swiglu, weights.ffn_out);
        let stream = self.cell.sum("the residual sum", acts.residual_mid, out);
        let stream = self.cell.cut("the cut of the stream", layer + 1, stream);
        self.cell.store(Slot::Stream(layer + 1), stream);
    }

    /// The final norm, the LM head and the loss, forward and backward.
    pub fn head(&mut self) {
        let (program, plan) = (self.cell.program, &self.cell.program.plan);
        let (final_norm, lm_head) = (program.weights.final_norm, program.head_gradient());
        let (weight, table) =
            (self.weight(final_norm), self.weight(program.weights.lm_head.unwrap_or(0)));
        let stream = self.cell.take(Slot::Stream(plan.dims.layers));
        let norm = self.cell.rmsnorm("final_norm", stream, weight);
        let targets = self.tokens(|batch| batch.targets);
        let scale = (1.0 / (self.index.batches as u64 * plan.tokens_per_step) as f64) as f32;
        let (mut dtable, mut losses, mut dnorm) = (self.existing(lm_head), Vec::new(), Vec::new());
        for first in (0..stream.format.rows).step_by(TC_LOGIT_ROWS) {
            let (cell, rows) =
                (&mut self.cell, first..stream.format.rows.min(first + TC_LOGIT_ROWS));
            let inp = cell.slice(norm.out, Window::new(rows.clone(), 0..plan.dims.width));
            let targets = cell.slice(targets, Window::new(0..1, rows));
            let logits = cell.matmul("lm_head", inp, table);
            let [loss, dlogits] = cell.cross_entropy(logits, targets, scale);
            losses.push(loss);
            dnorm.push(cell.matmul_input_gradient("lm_head", dlogits, table));
            dtable = Some(cell.matmul_weight_gradient("lm_head", dlogits, inp, dtable));
        }
        dtable.into_iter().for_each(|dtable| self.store_gradient(lm_head, dtable));
        let dnorm = self.cell.concatenate(dnorm, Axis::Rows);
        let dstream = self.norm_backward("final_norm", final_norm, norm, dnorm, None);
        self.cell.store(Slot::StreamGradient, dstream);
        let losses = self.cell.concatenate(losses, Axis::Columns);
        self.add_losses(losses, targets);
    }

    pub fn backward(&mut self, layer: usize) {
        let (at, weights) = (&self.cell.program.weights.blocks[layer], self.block_weights(layer));
        let input = self.cell.take(Slot::Stream(layer));
        let (acts, dout) = (self.block(input, &weights), self.cell.load(Slot::StreamGradient));
        let dswiglu =
            self.linear_backward("ffn_out", at.ffn_out, weights.ffn_out, acts.swiglu, dout);
        let dffn_in = self.cell.swiglu_backward(acts.ffn_in, dswiglu);
        let dnorm =
            self.linear_backward("ffn_in", at.ffn_in, weights.ffn_in, acts.ffn_norm.out, dffn_in);
        let dmid = self.norm_backward("ffn_norm", at.ffn_norm, acts.ffn_norm, dnorm, Some(dout));
        let dheads =
            self.linear_backward("attn_out", at.attn_out, weights.attn_out, acts.heads, dmid);
        let dqkv = self.cell.attention_backward(acts.qkv, acts.heads, dheads);
        let mut dqkv = self.cell.rope(dqkv, Direction::Inverse);
        if let (Some([q, k]), Some(q_at), Some(k_at)) = (acts.qk_norms, at.q_norm, at.k_norm) {
            let [dq, dk, dv] = self.split_heads(dqkv);
            let dq = self.norm_backward("q_norm", q_at, q, dq, None);
            let dk = self.norm_backward("k_norm", k_at, k, dk, None);
            dqkv = self.join_heads([dq, dk, dv]);
        }
        if let Some(bias) = at.qkv_bias {
            self.bias_backward(bias, dqkv);
        }
        let dnorm = self.linear_backward("qkv", at.qkv, weights.qkv, acts.attn_norm.out, dqkv);
        let dinput =
            self.norm_backward("attn_norm", at.attn_norm, acts.attn_norm, dnorm, Some(dmid));
        let dinput = self.cell.cut("the cut of the gradient", layer, dinput);
        self.cell.store(Slot::StreamGradient, dinput);
    }

    pub fn embed_backward(&mut self) {
        let (tokens, existing) = (self.tokens(|batch| batch.inputs), self.existing(0));
        let dout = self.cell.take(Slot::StreamGradient);
        let dtable = self.cell.embedding_backward(tokens, dout, existing);
        self.store_gradient(0, dtable);
    }

    /// A block up to SwiGLU.
    fn block(&mut self, input: Value, weights: &BlockParams<Value>) -> Activations {
        let attn_norm = self.cell.rmsnorm("attn_norm", input, weights.attn_norm);
        let mut qkv = self.cell.matmul("qkv", attn_norm.out, weights.qkv);
        if let Some(bias) = weights.qkv_bias {
            let zeros = self.cell.zeros(Format::matrix(DType::U32, 1, input.format.rows));
            let rows = self.cell.embedding("the broadcast of qkv_bias", bias, zeros);
            qkv = self.cell.sum("the sum with qkv_bias", qkv, rows);
        }
        let qk_norms = weights.q_norm.zip(weights.k_norm).map(|(q_norm, k_norm)| {
            let [q, k, v] = self.split_heads(qkv);
            let q = self.cell.rmsnorm("q_norm", q, q_norm);
            let k = self.cell.rmsnorm("k_norm", k, k_norm);
            qkv = self.join_heads([q.out, k.out, v]);
            [q, k]
        });
        let cell = &mut self.cell;
        let qkv = cell.rope(qkv, Direction::Forward);
        let heads = cell.attention(qkv);
        let out = cell.matmul("attn_out", heads, weights.attn_out);
        let residual_mid = cell.sum("the residual sum", input, out);
        let ffn_norm = cell.rmsnorm("ffn_norm", residual_mid, weights.ffn_norm);
        let ffn_in = cell.matmul("ffn_in", ffn_norm.out, weights.ffn_in);
        let swiglu = cell.swiglu(ffn_in);
        Activations { attn_norm, qk_norms, qkv, heads, residual_mid, ffn_norm, ffn_in, swiglu }
    }

    /// Queries, keys and values, with one head in each row.
    fn split_heads(&mut self, qkv: Value) -> [Value; 3] {
        let dims = &self.cell.program.plan.dims;
        let (h, k, d) = (dims.heads, dims.kv_heads, dims.head_dim);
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
    fn bias_backward(&mut self, tensor: usize, dout: Value) {
        let format = Format::matrix(DType::F32, dout.format.rows, 1);
        let ones = self.cell.add("ones", format, |_, window| {
            Ok(Tensor::from_slice(&vec![1.0f32; window.rows.len()], &window.shape()))
        });
        let ones = self.cell.cast(ones, dout.format.dtype);
        let existing = self.existing(tensor).map(|dbias| self.cell.reshape(dbias, 1));
        let column = self.cell.matmul_weight_gradient("qkv_bias", dout, ones, existing);
        let dbias = self.cell.reshape(column, dout.format.columns);
        self.store_gradient(tensor, dbias);
    }

    /// Stores the gradient of the weight `tensor`, and returns that of the input.
    fn linear_backward(
        &mut self,
        name: &str,
        tensor: usize,
        weight: Value,
        inp: Value,
        dout: Value,
    ) -> Value {
        let existing = self.existing(tensor);
        let dweight = self.cell.matmul_weight_gradient(name, dout, inp, existing);
        self.store_gradient(tensor, dweight);
        self.cell.matmul_input_gradient(name, dout, weight)
    }

    /// Like [`Self::linear_backward`]. The input's gradient is added to `dinp`.
    fn norm_backward(
        &mut self,
        name: &str,
        tensor: usize,
        norm: Norm,
        dout: Value,
        dinp: Option<Value>,
    ) -> Value {
        let existing = [dinp, self.existing(tensor)];
        let [dinp, dweight] = self.cell.rmsnorm_backward(name, norm, dout, existing);
        self.store_gradient(tensor, dweight);
        dinp
    }

    /// A tensor's gradient over the shard's earlier micro-batches.
    fn existing(&mut self, tensor: usize) -> Option<Value> {
        (self.index.micro > 0).then(|| self.cell.take(Slot::ShardGradient(tensor)))
    }

    /// Stores a gradient that includes this micro-batch. That of a whole shard enters the binary
    /// tree over the shards, and the root of that tree the chain over the batches.
    fn store_gradient(&mut self, tensor: usize, mut sum: Value) {
        let (cell, MicroBatchIndex { batch, shard, micro, .. }) = (&mut self.cell, self.index);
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
            let (losses, targets) = (losses.whole(io)?, targets.whole(io)?);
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
        let (program, MicroBatchIndex { shard, micro, .. }) = (self.cell.program, self.index);
        let number = shard * program.micro_batches_per_shard() + micro;
        let sequences = scaled(&(number..number + 1), program.plan.train.micro_batch_sequences);
        self.cell.tokens(self.index.loader_step, sequences, pick)
    }

    /// A weight as the passes read it.
    fn weight(&mut self, tensor: usize) -> Value {
        let program = self.cell.program;
        let dtype = compute_dtype(program.plan.precision, &program.tensors[tensor].0);
        self.cell.cast(self.cell.load(Slot::Weight(tensor)), dtype)
    }

    fn block_weights(&mut self, layer: usize) -> BlockParams<Value> {
        let tensors = self.cell.program.weights.blocks[layer].clone();
        let Ok(weights) =
            tensors.try_map(|_, tensor| Ok::<_, std::convert::Infallible>(self.weight(tensor)));
        weights
    }
}

/// The bits of `x`, with one pattern for every NaN.
pub(super) fn canonical_bits(x: f64) -> u64 {
    if x.is_nan() { u64::MAX } else { x.to_bits() }
}
