//! The library API: everything that the command line does, without flags or printing.

mod arithmetic;
mod device;
mod error;
pub(crate) mod federation;
mod model;
mod ranks;
mod setup;

pub(crate) use arithmetic::{all_prefer_amx, warn_of_amx};
pub(crate) use device::open_device;
pub(crate) use error::Blame;
pub use error::Error;
pub use federation::FederationError;
pub(crate) use model::{CheckpointDiff, ExportedTokenizer, Import, ImportSummary, TensorDiff};
pub use model::{Completion, EvalOptions, EvalReport, GenerateOptions, Generation};
pub use model::{GenerationEvent, Model, ModelError, ModelOptions, Score};
pub(crate) use model::{MAX_TOKENS, check_tokenizer_of, free_bytes, generate_tokens};
pub(crate) use model::{check_directory, checkpoints_of, explain, find_checkpoint, run_of};
pub(crate) use model::{did_you_mean, similar_run};
pub use ranks::Rank;
pub(crate) use ranks::RankMesh;
pub(crate) use setup::{attachments, check_vocab, deadline, plan_for};
pub(crate) use setup::{memory_of_ranks, place_in_memory, place_layers};

pub use crate::backend::{Config as DeviceConfig, DeviceKind};
pub use crate::model::{DecodingRequest, Dims, Sampling};
pub use crate::train::Evaluation;

/// A command of this program, as the user invoked it, with every word quoted for the shell.
pub(crate) fn command_line<W: AsRef<str>>(words: impl IntoIterator<Item = W>) -> String {
    // The program need not be in PATH, but the name that started it works again.
    let program = std::env::args().next().unwrap_or_else(|| "neuroshard".to_owned());
    let words = words.into_iter().map(|word| crate::launch::quote(word.as_ref()));
    std::iter::once(crate::launch::quote(&program)).chain(words).collect::<Vec<_>>().join(" ")
}

/// Starts the comment in a run's `config.toml` that says where its first weights came from.
pub(crate) const BEGAN_FROM: &str = "# Began from ";
/// Name of the tokenizer file in a checkpoint.
pub(crate) const TOKENIZER_FILE: &str = "tokenizer.json";
