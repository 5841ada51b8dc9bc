//! Datasets: tokenization, sharding, loading, and inclusion proofs.
//!
//! [`prepare()`] turns text into a directory of token shards. [`Dataset`] opens one, or generates
//! the synthetic language. [`Loader`] selects the sequences of each training step.

mod assignment;
mod attribution;
mod corpus;
mod encode;
mod end_token;
mod error;
mod facts;
mod input;
mod left_out;
mod loader;
mod manifest;
mod permutation;
mod prepare;
mod proof;
mod provenance;
mod repeated_text;
mod scan;
#[allow(unsafe_code, reason = "memory-mapped files")]
mod shard;
mod shard_header;
mod shard_writer;
mod split;
mod staging;
mod synthetic;
mod text;
mod text_codec;
mod tokenizer;

pub use assignment::Assignment;
pub use assignment::BatchShard;
pub use assignment::Sample;
pub use corpus::Corpus;
pub use end_token::TOKENIZER_CONFIG;
pub use error::DataError;
pub use left_out::LeftOut;
pub use left_out::MaxBadRecords;
pub use loader::Batch;
pub use loader::Config;
pub use loader::Dataset;
pub use loader::Loader;
pub use manifest::Manifest;
pub use manifest::ShardEntry;
pub use permutation::Permutation;
pub use prepare::Options;
pub use prepare::PrepareProgress;
pub use prepare::PrepareStage;
pub use prepare::ProgressFn;
pub use prepare::prepare;
pub use proof::InvalidProof;
pub use proof::MAX_PROOF_BYTES;
pub use proof::ProvenSequence;
pub use proof::Subset;
pub use proof::check_proof;
pub use provenance::FilterEntry;
pub use provenance::InputEntry;
pub use provenance::Origin;
pub use repeated_text::PASSAGE;
pub use repeated_text::RepeatedText;
pub use shard::Shard;
pub use split::SplitRule;
pub use synthetic::SyntheticLanguage;
pub use text_codec::TextCodec;
pub use text_codec::TextStream;
pub use tokenizer::END_OF_TEXT;
pub use tokenizer::Tokenizer;
