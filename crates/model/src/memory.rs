//! Predicts the memory of the parts of a model from its sizes.
//!
//! Weights are counted in elements, activations in bytes, both as u128 so that no config can
//! overflow them. `parallel::RankMemory` determines which parts a rank stores.

use neuroshard_kernels::ops::{DeviceType, OperandFormat, Profile};

use super::activations::{gpu_logit_rows, logit_rows};
use super::buffer_plan::TrainingBuffers;
use super::config::Dims;
use super::lora::{LoraScratch, TokenGradients};
use super::params::BlockParams;
use super::program::{ModelProgram, ValueShape};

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
    /// The rounded operands of one operation, which only GPUs store, and only in `grid`.
    pub gpu_rounding: u128,
    /// The same in the training of blocks, which rounds an output gradient both ways at once.
    pub gpu_block_rounding: u128,
    /// The same for the head.
    pub gpu_head_rounding: u128,
    /// What a GPU's larger chunks of logits add to [`Self::logits`] in training.
    pub gpu_logits: u128,
    /// What a GPU's pages add to [`Self::block`].
    pub gpu_block_padding: u128,
    /// The same for [`Self::residual`].
    pub gpu_residual_padding: u128,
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
        let bytes_per_token = |shape: &ValueShape| {
            let (dtype, extents) = shape.resolve(dims, precision, 1, 1);
            (dtype.size_bytes() * extents.iter().product::<usize>()) as u128
        };
        let bytes = |shapes: &[ValueShape]| n * shapes.iter().map(bytes_per_token).sum::<u128>();
        let padding = |shape: &ValueShape| page_padding(n * bytes_per_token(shape));
        let buffers = TrainingBuffers::new(&ModelProgram::new(dims, precision));
        let on_gpu = gpu_logit_rows(dims, precision, rows) as u128;
        let is_grid = u128::from(precision.rounds_operands());
        let gpu_rounding = is_grid * gpu_rounding_bytes(dims, n, at_once);
        let [in_blocks, in_head] = linear_backward_bytes(dims, n, on_gpu);
        Self {
            block: bytes(&buffers.block.saved),
            head: bytes(&buffers.head.saved),
            temporaries: bytes(&buffers.shared.temporaries)
                + LoraScratch::predict_bytes(dims, precision, n)
                + TokenGradients::predict_bytes(dims, precision, n),
            qkv_scratch: bias * (each * (w + 1) + F32_BYTES)
                + norm * (each * w + 2 * F32_BYTES * (heads + 2 * kv_heads)),
            residual: bytes(&[ValueShape::Stream]),
            tokens: F32_BYTES * n,
            gradients: bytes(&buffers.shared.gradients),
            logits: each * at_once * v,
            packing: packed_bytes(precision),
            gpu_rounding,
            gpu_block_rounding: gpu_rounding.max(is_grid * in_blocks),
            gpu_head_rounding: is_grid * in_head,
            gpu_logits: each * (on_gpu - at_once) * v,
            gpu_block_padding: buffers.block.saved.iter().map(padding).sum(),
            gpu_residual_padding: padding(&ValueShape::Stream),
        }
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

/// The largest scratch memory of a matmul or of attention on `n` rows, in `grid` on a GPU.
fn gpu_rounding_bytes(dims: &Dims, n: u128, logit_rows: u128) -> u128 {
    let [c, f, v, w, hd] =
        [dims.width, dims.ffn, dims.vocab, dims.qkv_width(), dims.heads_width()].map(|x| x as u128);
    // Each matmul of a linear layer rounds two of its input, its weight and its output.
    let linear = |rows: u128, o: u128| (o * c + rows * o.max(c)).max(rows * (o + c));
    let muon = |o: u128| o * c + o.min(c).pow(2);
    let blocks = [w, hd, 2 * f].map(|o| linear(n, o).max(muon(o)));
    // q, k, v and dout, rounded in both directions, with padded heads; lse and delta.
    let heads = 2 * (dims.heads + dims.kv_heads) as u128;
    let attention = n * heads * (2 * dims.head_dim.next_multiple_of(64) as u128 + 4);
    2 * blocks.into_iter().fold(attention.max(linear(logit_rows, v)), u128::max)
}

/// The largest scratch memory of a linear layer's backward pass on `n` rows, in `grid` on a GPU:
/// in a block, and in the head.
fn linear_backward_bytes(dims: &Dims, n: u128, logit_rows: u128) -> [u128; 2] {
    let [c, f, v, w, hd] =
        [dims.width, dims.ffn, dims.vocab, dims.qkv_width(), dims.heads_width()].map(|x| x as u128);
    // A frozen weight has no gradient, so the output gradient is rounded only by rows.
    let copies = if dims.lora.is_some() { 1 } else { 2 };
    // Those copies, and the weight or the input.
    let linear = |(rows, i, o): (u128, u128, u128)| copies * rows * o + i * o.max(rows);
    let block = [(n, c, w), (n, hd, c), (n, c, 2 * f), (n, f, c)].map(linear);
    [2 * block.into_iter().fold(0, u128::max), 2 * linear((logit_rows, c, v))]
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
