//! The activations that the forward pass saves for the backward pass, allocated once.
//! `buffer_plan.rs` decides which tensors there are.

use std::ops::Range;

use neuroshard_kernels::ops::matmul::GRID_GROUP;
use neuroshard_kernels::ops::{Kernels, OpError, Profile};
use neuroshard_kernels::tensor::{DType, Tensor};

use super::buffer_plan::BufferShape;
use super::config::Dims;
use super::lora::{LoraScratch, TokenGradients};
use super::lowered::{BatchShape, LoweredModel};
use super::program::{Fusions, ValueShape};
use super::qkv::QkvScratch;
use super::weight_cache::WeightCache;

/// The activations of one micro-batch in a range of layers. They are stored from forward until
/// backward.
#[derive(Debug)]
pub struct MicroBatchActivations {
    /// Sequences (B).
    pub sequences: usize,
    /// Tokens in a sequence (T).
    pub seq_len: usize,
    /// Number of the range's first block in the whole model.
    pub first_layer: usize,
    /// `(N)`.
    pub tokens: Tensor,
    /// `(N)`: the row of each token in an adapter that trains some.
    pub(super) adapter_rows: Option<Tensor>,
    /// `(N)`.
    pub targets: Tensor,
    /// The lengths of the documents, which add up to `N`. Without document masking, all are `T`.
    pub(super) documents: Vec<usize>,
    /// `(N)`: the loss of each token, in nats.
    pub losses: Tensor,
    /// `(N, C)`: the residual stream before each block of the range, and after the last. If only
    /// forward runs, there are two, used alternately. In backward the last one holds the gradient
    /// of the stream.
    pub residuals: Vec<Tensor>,
    pub(super) mode: ActivationMode,
    /// The saved values of each block in turn. Empty if all blocks share those in [`Scratch`].
    pub(super) blocks: Vec<Tensor>,
    /// The calls for which these tensors and the [`Scratch`] are planned.
    pub(super) lowered: LoweredModel,
}

/// Memory that all micro-batches share, because its content is not needed afterwards.
#[derive(Debug)]
pub struct Scratch {
    /// The saved values of one block, if micro-batches do not store their own.
    pub(super) block: Vec<Tensor>,
    /// The saved values of the head. Empty if another stage has it.
    pub(super) head: Vec<Tensor>,
    /// `(R, V)`: the logits of some rows at a time. `None` if another stage has the head.
    pub(super) logits: Option<Tensor>,
    /// Values of the forward pass that are not saved, and prepared operands.
    pub(super) temporaries: Vec<Tensor>,
    /// Gradients of activations. Empty if only forward runs.
    pub(super) gradients: Vec<Tensor>,
    pub(super) qkv: QkvScratch,
    pub(super) lora: Option<LoraScratch>,
    pub token_gradients: Option<TokenGradients>,
    /// Empty, unless a trainer on a GPU has replaced it. [`Self::size_bytes`] does not count it.
    pub weight_cache: WeightCache,
    /// Whether the LM head on a CPU skips the rows without a target, as it does by default. This
    /// changes no result, but the time of a pass then depends on the loss mask.
    pub skips_masked_rows: bool,
}

/// The activations of one micro-batch, and scratch memory, for the whole model.
#[derive(Debug)]
pub struct Activations {
    /// The stored activations.
    pub micro_batch: MicroBatchActivations,
    /// Memory whose content is not kept.
    pub scratch: Scratch,
}

/// The shape of a micro-batch, and a range of layers.
#[derive(Clone, Debug)]
pub struct ActivationSpec {
    /// Sequences (B).
    pub sequences: usize,
    /// Tokens in a sequence (T).
    pub seq_len: usize,
    /// The blocks of the range.
    pub layers: Range<usize>,
    /// Which activations are stored.
    pub activation_mode: ActivationMode,
    /// The profile.
    pub precision: Profile,
    /// They affect speed and memory, never results.
    pub fusions: Fusions,
}

impl ActivationSpec {
    /// Its shape, with chunks of `logit_rows`.
    pub(super) fn batch_shape<'a>(&self, dims: &'a Dims, logit_rows: usize) -> BatchShape<'a> {
        let Self { sequences, seq_len, precision, .. } = *self;
        BatchShape { dims, precision, sequences, seq_len, logit_rows }
    }
}

/// Which activations are stored for backward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActivationMode {
    /// None, because only forward runs. For evaluation.
    ForwardOnly,
    /// All.
    Stored,
    /// Only the residual stream; backward recomputes each block (activation checkpointing).
    Recomputed,
}

impl MicroBatchActivations {
    /// Allocates memory for one micro-batch of this shape.
    pub fn new(kernels: &dyn Kernels, dims: &Dims, spec: &ActivationSpec) -> Result<Self, OpError> {
        let ActivationSpec { sequences, seq_len, ref layers, activation_mode, .. } = *spec;
        let n = sequences * seq_len;
        let lowered = LoweredModel::new(dims, spec);
        let zeros = |shapes: &[_]| spec.batch_shape(dims, 0).allocate(kernels, shapes);
        let stored = if activation_mode == ActivationMode::Stored { layers.len() } else { 0 };
        let streams =
            if activation_mode == ActivationMode::ForwardOnly { 2 } else { layers.len() + 1 };
        Ok(Self {
            sequences,
            seq_len,
            first_layer: layers.start,
            tokens: kernels.zeros(DType::U32, &[n])?,
            adapter_rows: dims
                .lora_tokens()
                .map(|_| kernels.zeros(DType::U32, &[n]))
                .transpose()?,
            targets: kernels.zeros(DType::U32, &[n])?,
            documents: vec![seq_len; sequences],
            losses: kernels.zeros(DType::F32, &[n])?,
            residuals: zeros(&vec![BufferShape::Tensor(ValueShape::Stream); streams])?,
            mode: activation_mode,
            blocks: zeros(&vec![lowered.block.plan.saved.clone(); stored].concat())?,
            lowered,
        })
    }

    /// The device memory of all its tensors.
    pub fn size_bytes(&self) -> usize {
        let per_token =
            [&self.tokens, &self.targets, &self.losses].into_iter().chain(&self.adapter_rows);
        self.residuals.iter().chain(&self.blocks).chain(per_token).map(Tensor::size_bytes).sum()
    }

    /// `(N)`: the row of each token in the gradient of the embedding.
    pub fn gradient_rows(&self) -> &Tensor {
        self.adapter_rows.as_ref().unwrap_or(&self.tokens)
    }

    /// Rows: `N = B·T`.
    pub fn rows(&self) -> usize {
        self.sequences * self.seq_len
    }

    /// Index in `residuals` of the stream before block `layer`.
    pub fn residual_index(&self, layer: usize) -> usize {
        (layer - self.first_layer) % self.residuals.len()
    }
}

impl Scratch {
    /// Allocates memory for micro-batches of this shape.
    pub fn new(kernels: &dyn Kernels, dims: &Dims, spec: &ActivationSpec) -> Result<Self, OpError> {
        let ActivationSpec { sequences, seq_len, ref layers, activation_mode, precision, .. } =
            *spec;
        let n = sequences * seq_len;
        let LoweredModel { block, head, shared } = LoweredModel::new(dims, spec);
        let has_head = layers.end == dims.layers;
        let has_backward = activation_mode != ActivationMode::ForwardOnly;
        let chunk_rows = if has_backward && kernels.is_gpu() {
            gpu_logit_rows(dims, precision, n)
        } else {
            logit_rows(dims, precision, n)
        };
        let zeros = |shapes: &[_]| spec.batch_shape(dims, chunk_rows).allocate(kernels, shapes);
        let zeros_if = |is_needed, shapes| zeros(if is_needed { shapes } else { &[] });
        let logits_shape = [chunk_rows, dims.vocab];
        let logits = has_head.then(|| kernels.zeros(precision.activation_dtype(), &logits_shape));
        Ok(Self {
            block: zeros_if(activation_mode != ActivationMode::Stored, &block.plan.saved)?,
            head: zeros_if(has_head, &head.plan.saved)?,
            logits: logits.transpose()?,
            temporaries: zeros(&shared.temporaries)?,
            gradients: zeros_if(has_backward, &shared.gradients)?,
            qkv: QkvScratch::new(kernels, dims, precision, n)?,
            lora: LoraScratch::new(kernels, dims, precision, n)?,
            token_gradients: TokenGradients::new(kernels, dims, precision, n)?,
            weight_cache: WeightCache::default(),
            skips_masked_rows: true,
        })
    }

    /// The device memory of all its tensors.
    pub fn size_bytes(&self) -> usize {
        let Self { block, head, logits, temporaries, gradients, qkv, lora, .. } = self;
        let tensors = [block, head, temporaries, gradients].into_iter().flatten().chain(logits);
        tensors.map(Tensor::size_bytes).sum::<usize>()
            + qkv.size_bytes()
            + lora.as_ref().map_or(0, LoraScratch::size_bytes)
            + self.token_gradients.as_ref().map_or(0, TokenGradients::size_bytes)
    }
}

impl Activations {
    /// Allocates memory for `sequences` sequences of `seq_len` tokens, for the whole model.
    pub fn new(
        kernels: &dyn Kernels,
        dims: &Dims,
        precision: Profile,
        (sequences, seq_len): (usize, usize),
        activation_mode: ActivationMode,
    ) -> Result<Self, OpError> {
        let spec = ActivationSpec {
            sequences,
            seq_len,
            layers: 0..dims.layers,
            activation_mode,
            precision,
            fusions: Fusions::fastest(kernels.device_type(), precision),
        };
        Self::from_spec(kernels, dims, &spec)
    }

    /// Allocates the memory that `spec` describes.
    pub fn from_spec(
        kernels: &dyn Kernels,
        dims: &Dims,
        spec: &ActivationSpec,
    ) -> Result<Self, OpError> {
        let micro_batch = MicroBatchActivations::new(kernels, dims, spec)?;
        Ok(Self { micro_batch, scratch: Scratch::new(kernels, dims, spec)? })
    }

    /// `(N)`: the loss of each token, in nats.
    pub fn losses(&self) -> &Tensor {
        &self.micro_batch.losses
    }
}

/// Rows of logits per chunk, trading memory against matmul speed. In the f32 profile it does not
/// affect results, because a weight gradient is one chain over all rows. The bf16 profile adds one
/// sum per call, so docs/internals/arithmetic.md fixes the number there. The grid profile needs
/// whole groups. It rounds the head for each chunk, so a chunk is at least as large as the head.
pub fn logit_rows(dims: &Dims, precision: Profile, rows: usize) -> usize {
    let fitting = LOGIT_ELEMENTS / dims.vocab;
    let at_most = match precision.group_len() {
        _ if !precision.is_exact() => BF16_LOGIT_ROWS,
        Some(group) => (fitting / group).max(dims.width.div_ceil(group)) * group,
        None => fitting.max(MIN_LOGIT_ROWS),
    };
    at_most.min(rows).max(1)
}

/// [`logit_rows`] for training on a GPU. In the grid profile a chunk has as many rows as in bf16,
/// so that the head's input gradient has tiles for all multiprocessors. A large vocabulary gets
/// fewer, because the GPU also holds two rounded copies of the chunk.
pub fn gpu_logit_rows(dims: &Dims, precision: Profile, rows: usize) -> usize {
    let on_cpu = logit_rows(dims, precision, rows);
    let Some(group) = precision.group_len() else { return on_cpu };
    let fitting = GPU_LOGIT_ELEMENTS / dims.vocab / group * group;
    fitting.min(BF16_LOGIT_ROWS).min(rows).max(on_cpu)
}

/// Maximum number of logits at a time (32 MiB).
const LOGIT_ELEMENTS: usize = 8 << 20;
/// The same for training in the grid profile on a GPU (1 GiB).
const GPU_LOGIT_ELEMENTS: usize = 512 << 20;
/// With fewer rows, matmuls are slow.
const MIN_LOGIT_ROWS: usize = 256;
/// Maximum number of rows of logits in one call of the bf16 profile (docs/internals/arithmetic.md,
/// section 16.4).
pub const BF16_LOGIT_ROWS: usize = 8192;
// The judge has chunks of this size in the grid profile too, where they must not split a group.
const _: () = assert!(BF16_LOGIT_ROWS.is_multiple_of(GRID_GROUP));
