//! NeuroLLM: a Llama-style decoder-only transformer with hand-written forward and backward passes.
//!
//! `B` sequences · `T` tokens in a sequence · `N = B·T` rows · `C` model width · `H` query heads ·
//! `K` key/value heads · `D` head width · `F` feed-forward width · `V` vocabulary · `L` layers.

mod activations;
mod block;
mod bucket;
mod config;
mod decoding_batch;
mod generate;
mod growth;
mod head;
mod memory;
mod neurollm;
mod packed;
mod params;
mod pass;
mod sampling;
mod size_line;

pub use activations::ActivationMode;
pub use activations::ActivationSpec;
pub use activations::Activations;
pub use activations::BlockActivations;
pub use activations::MicroBatchActivations;
pub use activations::Scratch;
pub use bucket::Bucket;
pub use bucket::TiedHead;
pub use config::Config;
pub use config::Dims;
pub use config::PRESETS;
pub use config::Preset;
pub use config::shortest_decimal;
pub use decoding_batch::DecodingBatch;
pub use decoding_batch::DecodingRequest;
pub use generate::KvCache;
pub use generate::NewTokens;
pub use growth::GrownState;
pub use growth::Growth;
pub use head::HeadParams;
pub use memory::ActivationSizes;
pub use memory::WeightSizes;
pub use neurollm::Gradients;
pub use neurollm::MicroBatch;
pub use neurollm::NeuroLlm;
pub use packed::PackedModel;
pub use params::BlockMatrix;
pub use params::BlockParams;
pub use params::Initialization;
pub use params::MatrixWeight;
pub use params::Params;
pub use params::compute_dtype;
pub use params::initial_weight;
pub use params::is_block_matrix;
pub use params::is_embedding;
pub use params::is_norm;
pub use params::to_compute_dtype;
pub use pass::ModelContext;
pub use pass::Pass;
pub use sampling::Sampling;
pub use sampling::sample_token;

use crate::ops::OpError;

/// Errors of the model.
#[derive(Debug, thiserror::Error)]
pub enum ModelError {
    /// An operation failed.
    #[error("{place}: {source}")]
    Op {
        /// The layer or part of the model.
        place: String,
        /// The error of the operation.
        source: OpError,
    },
    /// A sequence is too long.
    #[error("{tokens} tokens do not fit into {room} positions; use a longer context")]
    TooLong {
        /// Number of tokens.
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
    /// A sequence was to grow by no token.
    #[error("a sequence needs at least one new token")]
    NoTokens,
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
