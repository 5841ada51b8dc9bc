//! Inference: decoding with packed weights and KV caches, its batches, and sampling.

mod batch;
mod buffers;
mod choices;
mod decoder;
mod generate;
mod guesses;
pub(crate) mod logprobs;
mod packed;
mod pipeline;
mod prefix_cache;
mod request;
mod sampling;
mod token_rules;
mod turn_queue;

pub use batch::{DecodingBatch, DecodingWork};
pub use choices::ChoiceScore;
pub use generate::{KvCache, NewTokens};
pub use logprobs::TokenLogprobs;
pub use packed::{PackedModel, RowReader, UnpackedWeight, WeightOpener};
pub use pipeline::{DecodingPipeline, DecodingStage, StageBatch, StageRing, WeightReader};
pub use prefix_cache::CacheScope;
pub use request::DecodingRequest;
pub(crate) use sampling::sample_token;
pub use sampling::{LogitBias, Sampling};
pub use token_rules::{BANNED_LOGIT, TokenRules};
