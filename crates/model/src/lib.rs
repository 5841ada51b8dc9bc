//! NeuroLLM: a Llama-style decoder-only transformer with hand-written forward and backward kernels.
//!
//! Start with `program/`, which describes the block and the head.
//!
//! `B` sequences · `T` tokens in a sequence · `N = B·T` rows · `C` model width · `H` query heads ·
//! `K` key/value heads · `D` head width · `F` feed-forward width · `V` vocabulary · `L` layers.
//!
//! [`optim`] has the optimizers, their schedules and gradient clipping. The model trains, decodes
//! and grows on one device, through a `&dyn Kernels`. This crate knows no ranks and no files.

mod activations;
mod bucket;
mod buffer_plan;
mod config;
mod decode;
mod executor;
mod growth;
mod head;
mod lora;
mod lowered;
mod memory;
mod neurollm;
pub mod optim;
mod params;
mod pass;
mod program;
mod qkv;
mod rope_scaling;
mod size_line;
mod target_rows;
mod token_sums;
mod weight_cache;
mod workspace;

pub use activations::{
    ActivationMode, ActivationSpec, Activations, BF16_LOGIT_ROWS, MicroBatchActivations, Scratch,
};
pub use bucket::{Bucket, TiedHead};
pub use config::{Config, Dims, PRESETS, shortest_decimal};
pub use decode::*;
pub use growth::{GrownState, Growth};
pub use lora::{
    AdaptedMatrix, LORA_FACTORS, Lora, MergeLoss, TokenSet, add_token_deltas, is_lora_a,
    is_lora_factor, merge_adapter, select_rows, untrained_rows,
};
pub use memory::{ActivationSizes, RoundingSizes, WeightSizes, page_padding};
pub use neurollm::{MicroBatch, NeuroLlm};
use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_kernels::ops::OpError;
pub use params::{
    BlockMatrix, BlockParams, HeadParams, Initialization, Params, compute_dtype,
    fill_initial_weight, is_block_matrix, is_embedding, is_table, is_vector, to_compute_dtype,
};
pub use pass::{ModelContext, Pass, rotary_tables};
pub use program::{
    BackwardOp, Fusion, Fusions, ModelProgram, Op, OpGradient, OpKind, OpList, StackedFactors,
    ValueId, WeightId,
};
pub use rope_scaling::{RopeScaling, RopeType, Yarn};
pub use weight_cache::{BlockOrder, CachedLayers, WeightCache};

/// Errors of the model.
#[derive(Debug, thiserror::Error)]
pub enum ModelError {
    /// An operation failed.
    #[error("{place}: {source}")]
    Op {
        /// The layer or part of the model.
        place: String,
        source: OpError,
    },
    /// A sequence is too long.
    #[error("{tokens} tokens do not fit into {room} positions; use a longer context")]
    TooLong {
        tokens: usize,
        /// Number of positions.
        room: usize,
    },
    /// The cache of a sequence does not fit.
    #[error(
        "too little memory: {tokens} tokens need {} MB of KV cache, and {} MB are free; \
         ask for fewer tokens",
        needed_bytes.div_ceil(1 << 20), free_bytes >> 20
    )]
    TooLittleMemory {
        /// Number of tokens, with the prompt.
        tokens: usize,
        /// The size of its cache.
        needed_bytes: u64,
        /// The memory for all caches.
        free_bytes: u64,
    },
    /// An append had no tokens.
    #[error("a sequence needs at least one new token")]
    NoTokens,
    /// A pipeline stage has received a batch that does not fit its model.
    #[error("the previous stage has sent a malformed batch")]
    MalformedBatch,
}

impl Diagnose for ModelError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Op { place, source } => source.diagnose().at(place),
            _ => Diagnostic::from_error(self),
        }
    }
}

/// Adds the part of the model to an error of an operation.
pub(crate) trait WithContext<T> {
    /// Adds `place` to the error.
    fn with_context(self, place: impl FnOnce() -> String) -> Result<T, ModelError>;
}

impl<T> WithContext<T> for Result<T, OpError> {
    fn with_context(self, place: impl FnOnce() -> String) -> Result<T, ModelError> {
        self.map_err(|source| ModelError::Op { place: place(), source })
    }
}
