//! Predicts the memory of the parts of a model from its sizes.
//!
//! Weights are counted in elements, activations in bytes, both as u128 so that no config can
//! overflow them. `parallel::RankMemory` determines which parts a rank stores.

use neuroshard_kernels::gpu_memory;
use neuroshard_kernels::ops::attention::Extents;
use neuroshard_kernels::ops::{DeviceType, OperandFormat, Profile};

use super::activations::{ActivationMode, ActivationSpec, gpu_logit_rows, logit_rows};
use super::buffer_plan::BufferShape;
use super::config::Dims;
use super::lora::{LoraScratch, TokenGradients};
use super::lowered::{BatchShape, LoweredModel};
use super::params::{BlockMatrix, BlockParams};
use super::program::{BackwardOp, Call, CallList, Fusions, OpKind, ValueId, ValueShape};

/// Elements of the tensors that store a model's weights. Gradients and moments have the same sizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WeightSizes {
    /// The embedding table `(V, C)`.
    pub embedding: u128,
    /// The weights of one block.
    pub block: Vec<u128>,
    /// The elements of a block that passes read in f32: its norms.
    pub norms_of_block: u128,
    /// The final norm `(C)`.
    pub final_norm: u128,
    /// The LM head `(V, C)`, even if it uses the embedding table.
    pub head: u128,
}

impl WeightSizes {
    /// The weights that training changes.
    pub fn trainable(dims: &Dims) -> Self {
        let Some(lora) = dims.lora else { return Self::new(dims) };
        let block = Vec::from_iter(dims.factor_shapes().iter().map(|it| (it[0] * it[1]) as u128));
        let table = (lora.tokens.len() * dims.width) as u128;
        Self { embedding: table, norms_of_block: 0, block, final_norm: 0, head: table }
    }

    /// All weights, without an adapter.
    pub fn new(dims: &Dims) -> Self {
        let elements = |shape: Vec<usize>| shape.iter().map(|&x| x as u128).product::<u128>();
        let shapes = BlockParams::shapes(&dims.without_lora()).into_vec();
        let block = shapes.into_iter().map(elements).collect();
        let [c, v, d] = [dims.width, dims.vocab, dims.head_dim].map(|x| x as u128);
        let norms_of_block = 2 * c + if dims.qk_norm { 2 * d } else { 0 };
        Self { embedding: v * c, block, norms_of_block, final_norm: c, head: v * c }
    }
}

/// Bytes of the tensors of one micro-batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActivationSizes {
    /// The activations that one block saves for backward, besides its input.
    pub block: u128,
    /// The same for the head.
    pub head: u128,
    /// The activations that are not saved, and the scratch memory of LoRA.
    pub temporaries: u128,
    /// The scratch memory of the bias and of QK-norm.
    pub qkv_scratch: u128,
    /// One copy of the residual stream `(N, C)`.
    pub residual: u128,
    /// One value per token `(N)`.
    pub tokens: u128,
    /// Gradients of one block's activations.
    pub gradients: u128,
    /// The logits of some rows at a time.
    pub logits: u128,
    /// The packed operands of a matmul.
    pub packing: u128,
    /// The scratch memory in which a GPU rounds the operands of a forward pass.
    pub gpu_rounding: u128,
    /// What rounded operands add to the training of blocks on a GPU.
    pub gpu_block_rounding: RoundingSizes,
    /// The same with the head.
    pub gpu_head_rounding: RoundingSizes,
    /// What a GPU's larger chunks of logits add to [`Self::logits`] in training.
    pub gpu_logits: u128,
    /// What a GPU's pages and padded rows add to [`Self::block`].
    pub gpu_block_padding: u128,
    /// The same for [`Self::residual`].
    pub gpu_residual_padding: u128,
}

/// Bytes of rounded operands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoundingSizes {
    /// What those that are prepared add to [`ActivationSizes::temporaries`].
    pub prepared: u128,
    /// For those that a kernel rounds itself.
    pub scratch: u128,
}

impl RoundingSizes {
    pub fn total(self) -> u128 {
        self.prepared + self.scratch
    }
}

impl ActivationSizes {
    /// The sizes for `sequences` sequences of `seq_len` tokens.
    pub fn new(dims: &Dims, precision: Profile, sequences: usize, seq_len: usize) -> Self {
        let [v, w, heads, kv_heads] =
            [dims.vocab, dims.qkv_width(), dims.heads, dims.kv_heads].map(|x| x as u128);
        let n = sequences as u128 * seq_len as u128;
        let rows = usize::try_from(n).unwrap_or(usize::MAX);
        let at_once = logit_rows(dims, precision, rows) as u128;
        let each = precision.activation_dtype().size_bytes() as u128;
        let [bias, norm] = [dims.qkv_bias, dims.qk_norm].map(|has| u128::from(has) * n);
        let on_gpu = gpu_logit_rows(dims, precision, rows);
        let sizes = Sizes(BatchShape { dims, precision, sequences, seq_len, logit_rows: on_gpu });
        let plain = sizes.lower(DeviceType::Cpu, dims.layers);
        let [without_head, with_head] =
            [0, dims.layers].map(|end| sizes.lower(DeviceType::Gpu, end));
        let block = sizes.sum(&plain.block.plan.saved);
        let temporaries = sizes.sum(&plain.shared.temporaries);
        let gpu_rounding = sizes.scratch(&plain, |calls| &calls.forward);
        let in_training = |lowered: &LoweredModel| {
            let scratch = sizes.scratch(lowered, |calls| &calls.backward).max(gpu_rounding);
            let prepared = sizes.sum(&lowered.shared.temporaries) - temporaries;
            RoundingSizes { prepared, scratch: scratch.max(sizes.muon_scratch()) }
        };
        let in_pages = |shape| sizes.bytes(shape) + page_padding(sizes.bytes(shape));
        let residual = sizes.bytes(&BufferShape::Tensor(ValueShape::Stream));
        Self {
            block,
            head: sizes.sum(&plain.head.plan.saved),
            temporaries: temporaries
                + LoraScratch::predict_bytes(dims, precision, n)
                + TokenGradients::predict_bytes(dims, precision, n),
            qkv_scratch: bias * (each * (w + 1) + F32_BYTES)
                + norm * (each * w + 2 * F32_BYTES * (heads + 2 * kv_heads)),
            residual,
            tokens: F32_BYTES * n,
            gradients: sizes.sum(&plain.shared.gradients),
            logits: each * at_once * v,
            packing: packed_bytes(precision),
            gpu_rounding,
            gpu_block_rounding: in_training(&without_head),
            gpu_head_rounding: in_training(&with_head),
            gpu_logits: each * (on_gpu as u128 - at_once) * v,
            gpu_block_padding: with_head.block.plan.saved.iter().map(in_pages).sum::<u128>()
                - block,
            gpu_residual_padding: page_padding(residual),
        }
    }
}

/// The bytes of a micro-batch's buffers, and of the scratch memory of its calls on a GPU.
struct Sizes<'a>(BatchShape<'a>);

impl Sizes<'_> {
    /// The calls of a stage that ends with the block before `end`.
    fn lower(&self, device: DeviceType, end: usize) -> LoweredModel {
        let BatchShape { dims, precision, sequences, seq_len, .. } = self.0;
        let spec = ActivationSpec {
            sequences,
            seq_len,
            layers: 0..end,
            activation_mode: ActivationMode::Stored,
            precision,
            fusions: Fusions::fastest(device, precision),
        };
        let mut lowered = LoweredModel::new(dims, &spec);
        if end < dims.layers {
            lowered.head.calls.backward.clear();
        }
        lowered
    }

    fn rows(&self) -> u128 {
        self.0.sequences as u128 * self.0.seq_len as u128
    }

    fn sum(&self, shapes: &[BufferShape]) -> u128 {
        shapes.iter().map(|shape| self.bytes(shape)).sum()
    }

    fn bytes(&self, shape: &BufferShape) -> u128 {
        match shape {
            BufferShape::Tensor(shape) => {
                let (dtype, extents) = shape.resolve(self.0.dims, self.0.precision, 1, 1);
                self.rows() * (dtype.size_bytes() * extents.iter().product::<usize>()) as u128
            }
            BufferShape::Operand(matrices) => {
                let bytes = matrices.iter().map(|shape| {
                    let [rows, columns] = self.0.matrix(*shape);
                    gpu_memory::operand_bytes(self.0.precision, rows as u128, columns)
                });
                bytes.max().unwrap_or(0)
            }
        }
    }

    /// The most that one call of a `pass` takes.
    fn scratch(&self, lowered: &LoweredModel, pass: fn(&CallList) -> &[Call]) -> u128 {
        let lists = [&lowered.block.calls, &lowered.head.calls].into_iter();
        let bytes = lists.flat_map(|list| pass(list).iter().map(|call| self.of_call(list, call)));
        bytes.max().unwrap_or(0)
    }

    /// A matmul rounds the operands that are not prepared. A weight may not be in the cache.
    fn of_call(&self, list: &CallList, call: &Call) -> u128 {
        let matrix = |value: ValueId| self.0.matrix(list.values[value.0].shape);
        let rounded = |value: ValueId| match list.values[value.0].form {
            Some(_) => 0,
            None => self.rounding(matrix(value)),
        };
        let weight = |inp, out| self.rounding([matrix(out)[1], matrix(inp)[1]]);
        let multiplies = |kind: OpKind| kind.signature().name.starts_with("matmul");
        match *call {
            Call::Forward(op) if op.kind == OpKind::Attention => self.attention()[0],
            Call::Forward(op) if multiplies(op.kind) => rounded(op.inp) + weight(op.inp, op.out),
            Call::Backward(BackwardOp::Gradient(it)) if it.op.kind == OpKind::Attention => {
                self.attention()[1]
            }
            Call::Backward(BackwardOp::Gradient(it)) if multiplies(it.op.kind) => {
                rounded(it.dout) + weight(it.dinp, it.dout).max(rounded(it.op.inp))
            }
            Call::InputGradient { dinp, dout, .. } => rounded(dout) + weight(dinp, dout),
            Call::WeightGradient { dout, inp, .. } => rounded(dout) + rounded(inp),
            Call::PreparedHead { gradient, .. } => weight(gradient.dinp, gradient.dout),
            _ => 0,
        }
    }

    /// Muon multiplies a matrix by a square with its shorter side.
    fn muon_scratch(&self) -> u128 {
        let bytes = BlockMatrix::all(self.0.dims).into_iter().map(|matrix| {
            let [rows, columns] = matrix.shape();
            self.rounding([rows, columns]) + self.rounding([rows.min(columns); 2])
        });
        bytes.max().unwrap_or(0)
    }

    fn rounding(&self, [rows, columns]: [usize; 2]) -> u128 {
        gpu_memory::rounding_bytes(self.0.precision, rows as u128, columns)
    }

    fn attention(&self) -> [u128; 2] {
        let BatchShape { dims, precision, sequences, seq_len, .. } = self.0;
        let Dims { heads, kv_heads, head_dim, .. } = *dims;
        let extents = Extents { sequences, seq_len, heads, kv_heads, head_dim };
        gpu_memory::attention_bytes(precision, extents, self.rows())
    }
}

/// The bytes that a GPU's driver wastes on an allocation of `bytes`. It hands out whole pages,
/// which small allocations share.
pub fn page_padding(bytes: u128) -> u128 {
    match GPU_PAGE_BYTES / bytes.max(1) {
        0 => bytes.next_multiple_of(GPU_PAGE_BYTES) - bytes,
        per_page => GPU_PAGE_BYTES / per_page - bytes,
    }
}

/// The most bytes that one CPU thread packs for a matmul. Only GPUs compute `bf16`, and they pack
/// nothing.
fn packed_bytes(precision: Profile) -> u128 {
    match precision.operand_format() {
        _ if !precision.runs_on(DeviceType::Cpu) => 0,
        OperandFormat::Plain => BLOCK_BYTES,
        OperandFormat::Grid => GRID_BLOCK_BYTES,
    }
}

const GPU_PAGE_BYTES: u128 = 2 << 20;
/// Size of a token, a loss or a scale.
const F32_BYTES: u128 = 4;
/// A block of each factor in the profile `f32`, at most.
const BLOCK_BYTES: u128 = 640 << 10;
/// A block of each factor, and of their f32 sums, in the profile `grid`, at most.
const GRID_BLOCK_BYTES: u128 = 3540 << 10;
