//! The activations that the forward pass saves for the backward pass, allocated once.
//!
//! They have the type of activations ([`Precision::activations`]). Only the values that norms,
//! attention and the loss store per row are f32.

use std::ops::Range;

use super::config::Dims;
use super::qkv::{QkNormActivations, QkvScratch};
use crate::ops::{Kernels, OpError, Precision};
use crate::tensor::{DType, Tensor};

/// The activations of one block.
#[derive(Debug)]
pub struct BlockActivations {
    /// `(N, C)`: the normalized input of attention.
    pub attn_norm: Tensor,
    /// `(N)`.
    pub attn_rstd: Tensor,
    /// `None` without QK-norm.
    pub qk_norm: Option<QkNormActivations>,
    /// `(N, (H + 2K)·D)`, after rotation.
    pub qkv: Tensor,
    /// `(N, H·D)`.
    pub heads: Tensor,
    /// `(B, H, T)`: the log-sum-exp of each query's scores.
    pub lse: Tensor,
    /// `(N, C)`: the normalized input of the feed-forward.
    pub ffn_norm: Tensor,
    /// `(N)`.
    pub ffn_rstd: Tensor,
    /// `(N, 2F)`: gate, then up.
    pub ffn_in: Tensor,
    /// `(N, F)`.
    pub swiglu: Tensor,
}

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
    /// `(N)`.
    pub targets: Tensor,
    /// `(N)`: the loss of each token, in nats.
    pub losses: Tensor,
    /// `(N, C)`: the residual stream before each block of the range, and after the last. If only
    /// forward runs, there are two, used alternately. In backward the last one holds the gradient
    /// of the stream.
    pub residuals: Vec<Tensor>,
    /// `(N, C)`: the residual stream between attention and feed-forward, one per block. Empty if
    /// all blocks share the one in [`Scratch`].
    pub residual_mid: Vec<Tensor>,
    /// One per block. Empty if all blocks share the one in [`Scratch`].
    pub blocks: Vec<BlockActivations>,
}

/// Memory that all micro-batches share, because its content is not needed afterwards.
#[derive(Debug)]
pub struct Scratch {
    /// `(N, C)`: the output of a sublayer, before it is added to the residual stream.
    pub sublayer_out: Tensor,
    /// For the bias and QK-norm.
    pub qkv: QkvScratch,
    /// `(N, C)`: shared by all blocks, if micro-batches do not store their own.
    pub residual_mid: Vec<Tensor>,
    /// Shared by all blocks, if micro-batches do not store their own.
    pub blocks: Vec<BlockActivations>,
    /// For the head. `None` if another stage has it.
    pub head: Option<HeadScratch>,
    /// Gradients. `None` if only forward runs.
    pub backward: Option<BackwardScratch>,
}

/// Memory for the head.
#[derive(Debug)]
pub struct HeadScratch {
    /// `(N, C)`.
    pub final_norm: Tensor,
    /// `(N)`.
    pub final_rstd: Tensor,
    /// `(R, V)`: the logits of some rows at a time, then their gradients.
    pub logits: Tensor,
}

/// Gradients of activations. All blocks use the same memory.
#[derive(Debug)]
pub struct BackwardScratch {
    /// `(N, C)`.
    pub dnorm: Tensor,
    /// `(N, (H + 2K)·D)`.
    pub dqkv: Tensor,
    /// `(N, H·D)`.
    pub dheads: Tensor,
    /// `(N, 2F)`.
    pub dffn_in: Tensor,
    /// `(N, F)`.
    pub dswiglu: Tensor,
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
    pub precision: Precision,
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
        let ActivationSpec { sequences, seq_len, ref layers, activation_mode, precision } = *spec;
        let n = sequences * seq_len;
        let stream = || kernels.zeros(precision.activation_dtype(), &[n, dims.width]);
        let kept = if activation_mode == ActivationMode::Stored { layers.len() } else { 0 };
        let residuals =
            if activation_mode == ActivationMode::ForwardOnly { 2 } else { layers.len() + 1 };
        Ok(Self {
            sequences,
            seq_len,
            first_layer: layers.start,
            tokens: kernels.zeros(DType::U32, &[n])?,
            targets: kernels.zeros(DType::U32, &[n])?,
            losses: kernels.zeros(DType::F32, &[n])?,
            residuals: (0..residuals).map(|_| stream()).collect::<Result<_, _>>()?,
            residual_mid: (0..kept).map(|_| stream()).collect::<Result<_, _>>()?,
            blocks: (0..kept)
                .map(|_| BlockActivations::new(kernels, dims, spec))
                .collect::<Result<_, _>>()?,
        })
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
        let ActivationSpec { sequences, seq_len, ref layers, activation_mode, precision } = *spec;
        let n = sequences * seq_len;
        let zeros = |shape: &[usize]| kernels.zeros(precision.activation_dtype(), shape);
        let shared = usize::from(activation_mode != ActivationMode::Stored);
        let head = (layers.end == dims.layers).then(|| {
            Ok(HeadScratch {
                final_norm: zeros(&[n, dims.width])?,
                final_rstd: kernels.zeros(DType::F32, &[n])?,
                logits: zeros(&[logit_rows(dims, precision, n), dims.vocab])?,
            })
        });
        Ok(Self {
            sublayer_out: zeros(&[n, dims.width])?,
            qkv: QkvScratch::new(kernels, dims, precision, n)?,
            residual_mid: (0..shared).map(|_| zeros(&[n, dims.width])).collect::<Result<_, _>>()?,
            blocks: (0..shared)
                .map(|_| BlockActivations::new(kernels, dims, spec))
                .collect::<Result<_, _>>()?,
            head: head.transpose()?,
            backward: match activation_mode {
                ActivationMode::ForwardOnly => None,
                _ => Some(BackwardScratch::new(kernels, dims, precision, n)?),
            },
        })
    }
}

impl Activations {
    /// Allocates memory for `sequences` sequences of `seq_len` tokens, for the whole model.
    pub fn new(
        kernels: &dyn Kernels,
        dims: &Dims,
        precision: Precision,
        (sequences, seq_len): (usize, usize),
        activation_mode: ActivationMode,
    ) -> Result<Self, OpError> {
        let spec = ActivationSpec {
            sequences,
            seq_len,
            layers: 0..dims.layers,
            activation_mode,
            precision,
        };
        let micro_batch = MicroBatchActivations::new(kernels, dims, &spec)?;
        Ok(Self { micro_batch, scratch: Scratch::new(kernels, dims, &spec)? })
    }

    /// `(N)`: the loss of each token, in nats.
    pub fn losses(&self) -> &Tensor {
        &self.micro_batch.losses
    }
}

/// Rows of logits per chunk, trading memory against matmul speed. In most profiles it does not
/// affect results, because a weight gradient is one chain over all rows. The tc profile adds one
/// sum per call, so docs/ARITHMETIC.md fixes the number there.
pub fn logit_rows(dims: &Dims, precision: Precision, rows: usize) -> usize {
    let at_most = match precision {
        Precision::F32 | Precision::Bf16 => (LOGIT_ELEMENTS / dims.vocab).max(MIN_LOGIT_ROWS),
        Precision::Tc(_) => TC_LOGIT_ROWS,
    };
    at_most.min(rows).max(1)
}

impl BlockActivations {
    fn new(kernels: &dyn Kernels, dims: &Dims, spec: &ActivationSpec) -> Result<Self, OpError> {
        let ActivationSpec { sequences, seq_len, precision, .. } = *spec;
        let n = sequences * seq_len;
        let zeros = |shape: &[usize]| kernels.zeros(precision.activation_dtype(), shape);
        let f32s = |shape: &[usize]| kernels.zeros(DType::F32, shape);
        Ok(Self {
            attn_norm: zeros(&[n, dims.width])?,
            attn_rstd: f32s(&[n])?,
            qk_norm: QkNormActivations::new(kernels, dims, precision, n)?,
            qkv: zeros(&[n, dims.qkv_width()])?,
            heads: zeros(&[n, dims.heads_width()])?,
            lse: f32s(&[sequences, dims.heads, seq_len])?,
            ffn_norm: zeros(&[n, dims.width])?,
            ffn_rstd: f32s(&[n])?,
            ffn_in: zeros(&[n, 2 * dims.ffn])?,
            swiglu: zeros(&[n, dims.ffn])?,
        })
    }
}

impl BackwardScratch {
    fn new(
        kernels: &dyn Kernels,
        dims: &Dims,
        precision: Precision,
        n: usize,
    ) -> Result<Self, OpError> {
        let zeros = |shape: &[usize]| kernels.zeros(precision.activation_dtype(), shape);
        Ok(Self {
            dnorm: zeros(&[n, dims.width])?,
            dqkv: zeros(&[n, dims.qkv_width()])?,
            dheads: zeros(&[n, dims.heads_width()])?,
            dffn_in: zeros(&[n, 2 * dims.ffn])?,
            dswiglu: zeros(&[n, dims.ffn])?,
        })
    }
}

/// Maximum number of logits at a time (32 MiB).
const LOGIT_ELEMENTS: usize = 8 << 20;
/// With fewer rows, matmuls are slow.
const MIN_LOGIT_ROWS: usize = 256;
/// Maximum number of rows of logits in one call of the tc profile (docs/ARITHMETIC.md, section
/// 16.4).
pub const TC_LOGIT_ROWS: usize = 8192;
