//! Datasets: tokenization, sharding, loading, and inclusion proofs.
//!
//! [`prepare()`] turns text into a directory of token shards. [`Dataset`] opens one or a mixture of
//! several, or generates the synthetic language. [`Loader`] selects the sequences of each step.

mod attribution;
mod batch;
mod chat;
mod corpus;
mod encode;
mod end_token;
mod error;
mod eval_data;
mod facts;
mod input;
mod left_out;
mod loader;
mod manifest;
mod mixture;
mod opening;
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
mod special_tokens;
mod split;
mod staging;
mod synthetic;
mod text;
mod text_codec;
mod tokenizer;
mod tokenizer_training;
mod validation;

pub use batch::Batch;
pub use chat::{CHAT_TEMPLATE, ChatMessage, ChatTemplate, run_template_worker};
pub use corpus::Corpus;
pub use end_token::{SETTINGS_FILES, TOKENIZER_CONFIG};
pub use error::DataError;
pub use eval_data::EvalData;
pub use input::{DEFAULT_FIELD, NamedSplit, is_prepared};
pub use left_out::{LeftOut, MaxBadRecords, list_names};
pub use loader::{Config, Dataset, Loader};
pub use manifest::{Manifest, ShardEntry};
pub use mixture::{MixtureSource, WeightedDir};
pub use opening::verify_tokens;
pub use permutation::Permutation;
pub use prepare::{Options, PrepareProgress, PrepareStage, ProgressFn, prepare};
pub use proof::{InvalidProof, MAX_PROOF_BYTES, ProvenSequence, Subset, check_proof};
pub use provenance::{FilterEntry, InputEntry, Origin};
pub use repeated_text::{PASSAGE, RepeatedText};
pub use shard::{MASKED, Shard};
pub use split::SplitRule;
pub use synthetic::SyntheticLanguage;
pub use text_codec::{TextCodec, TextStream};
pub use tokenizer::{END_OF_TEXT, Tokenizer};
pub use validation::{ValidationSet, open_validation_sets};
