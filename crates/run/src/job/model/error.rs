//! Model errors.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::naming::named;
use neuroshard_data::DataError;
use neuroshard_formats::{checkpoint, export};
use neuroshard_kernels::backend::Unavailable;
use neuroshard_kernels::ops::OpError;
use neuroshard_model as model;
use neuroshard_train as train;

use super::{MAX_TOKENS, did_you_mean};
use crate::config;
use crate::hub::HubError;
use crate::job::error::other_errors;

/// Why a [`Model`](super::Model) could not be opened or used. The variants are
/// the failures that a program may want to handle, and all others are [`Error::Other`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The path does not exist. The second field is a run with a similar name.
    #[error("no such directory {0}{hint}", hint = missing_model_hint(.0, .1.as_deref()))]
    NoSuchDirectory(PathBuf, Option<PathBuf>),
    /// The run has no checkpoint of the requested step.
    #[error("{0} has no checkpoint of step {1}")]
    NoSuchStep(PathBuf, u64),
    /// The model has no tokenizer that can be used, for the reason in the second field.
    #[error(
        "{0} cannot read or write text: {1}\n  Without a tokenizer, `neuroshard eval --logits` \
         takes token IDs"
    )]
    NoTokenizer(PathBuf, String),
    /// The checkpoint's run has no dataset to evaluate on.
    #[error(
        "{0}: this model has no dataset of its own; after the model, name a text file, \
         a directory or a prepared dataset"
    )]
    NoDataset(PathBuf),
    /// A token ID (first field) is not below the vocabulary size (second).
    #[error(
        "token {0} is outside the vocabulary of {1}; if it is a special token without an \
         embedding, remove it from the text, or spell it out with the {split} of \
         `chat` or `prepare`",
        split = named("split_special_tokens")
    )]
    UnknownToken(u32, usize),
    /// The text to score has this many tokens, fewer than two.
    #[error("the text is too short to score: it has {0} tokens, and at least 2 are required")]
    TextTooShort(usize),
    /// The prompt (first field, in tokens) leaves no room for an answer in the context (second).
    #[error("the prompt has {0} tokens, which fill the context of {1}; shorten it")]
    PromptTooLong(usize, usize),
    /// A generation option is out of range.
    #[error("generation requires valid sampling settings and max_tokens <= {MAX_TOKENS}")]
    InvalidOptions,
    /// A Hugging Face directory or a GGUF file cannot be read or written.
    #[error(transparent)]
    Export(#[from] export::Error),
    /// Any other failure.
    #[error(transparent)]
    Other(#[from] Diagnostic),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Export(error) => error.diagnose(),
            Self::Other(diagnostic) => diagnostic.clone(),
            _ => Diagnostic::new(self),
        }
    }
}

impl From<crate::job::Error> for Error {
    fn from(error: crate::job::Error) -> Self {
        match error {
            crate::job::Error::Model(error) => error,
            other => Self::Other(other.into()),
        }
    }
}

impl From<train::Error> for Error {
    fn from(error: train::Error) -> Self {
        match error {
            train::Error::Export(error) => Self::Export(error),
            other => Self::Other(other.into()),
        }
    }
}

impl From<train::weights::Error> for Error {
    fn from(error: train::weights::Error) -> Self {
        match error {
            train::weights::Error::Export(error) => Self::Export(error),
            train::weights::Error::Other(diagnostic) => Self::Other(diagnostic),
        }
    }
}

impl From<train::weights::Error> for crate::job::Error {
    fn from(error: train::weights::Error) -> Self {
        Self::Model(error.into())
    }
}

other_errors!(Error: checkpoint::Error, config::Error, model::ModelError, HubError);
other_errors!(Error: DataError, OpError, Unavailable);

/// Suggests a `similar` run, or else explains a bare name such as `gpt2`.
fn missing_model_hint(name: &Path, similar: Option<&Path>) -> String {
    if similar.is_none() && name.components().count() == 1 {
        return "; for a model on the Hugging Face Hub, write OWNER/MODEL".to_owned();
    }
    did_you_mean(similar)
}
