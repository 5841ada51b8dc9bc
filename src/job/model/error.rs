//! Model errors.

use std::io;
use std::path::{Path, PathBuf};

use neuroshard_base::shell::quote;

use super::{MAX_TOKENS, did_you_mean};
use crate::job::command_line;

/// Why a [`Model`](super::Model) could not be opened or used. Messages name the remedy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The path is a file.
    #[error("{0} is a file; expected a run directory, or that of another model")]
    NotADirectory(PathBuf),
    /// The path does not exist. The second field is a run with a similar name.
    #[error("no such directory {0}{hint}", hint = missing_model_hint(.0, .1.as_deref()))]
    NoSuchDirectory(PathBuf, Option<PathBuf>),
    /// A file or directory could not be read.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, #[source] io::Error),
    /// The directory holds two models, which the other fields describe.
    #[error("{0} is ambiguous: it holds {1}, and also {2}; move one of them elsewhere")]
    Ambiguous(PathBuf, String, String),
    /// The directory holds a dataset.
    #[error(
        "{0} is a dataset, not a run; to train on it:\n  {command}",
        command = command_line(["train", &(.0.to_string_lossy())])
    )]
    IsDataset(PathBuf),
    /// The directory holds a Hugging Face model, where a run is needed.
    #[error("{0} is a Hugging Face model, which has no checkpoints; name a run")]
    IsHuggingFace(PathBuf),
    /// The directory belongs to a federation member, where a run is needed.
    #[error("{0} is a federation member's directory, which has no checkpoints; name a run")]
    IsMember(PathBuf),
    /// The directory belongs to a federation member, but the cargo feature `federation` is off.
    #[error("{0} is a member's directory; use a build with the cargo feature `federation`")]
    NoFederations(PathBuf),
    /// The adapter (first field) names a base model (second) that is not available.
    #[error(
        "{0} is an adapter, and its adapter_config.json {problem}. Name the base model too: \
         BASE+{0}",
        problem = describe_base(.1)
    )]
    UnknownBase(String, String),
    /// The directory holds runs. The second field is one of them.
    #[error("{0} is not a run; choose one inside it, such as {1}")]
    ContainsRuns(PathBuf, PathBuf),
    /// The run has not written a checkpoint.
    #[error(
        "the run {0} has no checkpoint yet; to resume it:\n  {command}",
        command = command_line(["train", "--out", &(.0.to_string_lossy()), "--resume-or-start"])
    )]
    NoCheckpointYet(PathBuf),
    /// Every checkpoint in the directory is damaged.
    #[error("{0} has no complete checkpoint")]
    NoCompleteCheckpoint(PathBuf),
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
    /// The run's dataset has changed since training.
    #[error(
        "{0}: not the dataset of this run; it was prepared again or replaced; to evaluate on it \
         anyway, name {dir} after the model",
        dir = quote(.0)
    )]
    DatasetChanged(PathBuf),
    /// The dataset (first field) has another tokenizer than the model (second).
    #[error(
        "{0}: prepared with another tokenizer than the model's; name the raw files instead, or \
         prepare them with --tokenizer {model}",
        model = quote(.1)
    )]
    OtherTokenizer(PathBuf, PathBuf),
    /// The selected data (first field) is empty. The second field lists what was left out.
    #[error(
        "nothing to score in {0}; choose other data or another --split{rest}",
        rest = .1.iter().map(|what| format!("\n  left out: {what}")).collect::<String>()
    )]
    NothingToScore(String, Vec<String>),
    /// The input is empty.
    #[error("at least one token is required")]
    NoTokens,
    /// A token ID (first field) is not below the vocabulary size (second).
    #[error(
        "token {0} is outside the vocabulary of {1}; if it is a special token without an \
         embedding, remove it from the text, or spell it out with the --split-special-tokens of \
         `chat` or `prepare`"
    )]
    UnknownToken(u32, usize),
    /// The text to score has this many tokens, fewer than two.
    #[error("the text is too short to score: it has {0} tokens, and at least 2 are required")]
    TextTooShort(usize),
    /// The prompt (first field, in tokens) leaves no room for an answer in the context (second).
    #[error("the prompt has {0} tokens, which fill the context of {1}; shorten it")]
    PromptTooLong(usize, usize),
    /// A system message was given, but no chat template is in use.
    #[error(
        "--system: the model has no chat template; omit --system, or fine-tune the model on chats \
         first"
    )]
    NoChatTemplate,
    /// A generation option is out of range.
    #[error("generation requires valid sampling settings and max_tokens <= {MAX_TOKENS}")]
    InvalidOptions,
    /// The `generation_config.json` of this checkpoint is invalid, for this reason.
    #[error("{0}: generation_config.json: {1}; correct that file in the Hugging Face model")]
    GenerationConfig(PathBuf, String),
    // The rest are not `transparent`, which would hide the inner error from `source()`.
    /// The checkpoint is unreadable or damaged.
    #[error("{0}")]
    Checkpoint(#[from] neuroshard_train::checkpoint::Error),
    /// The model cannot be downloaded.
    #[error("{0}")]
    Hub(#[from] crate::hub::HubError),
    /// A Hugging Face directory or a GGUF file cannot be read or written.
    #[error("{0}")]
    Export(#[from] neuroshard_train::export::Error),
    /// The model of a member or of a Hugging Face directory cannot be described as a run.
    #[error("{0}")]
    Conversion(#[source] Box<crate::job::Error>),
    /// The run config is invalid.
    #[error("{0}")]
    Config(#[from] crate::config::Error),
    /// The device is unavailable.
    #[error("{0}")]
    Device(#[from] neuroshard_kernels::backend::Unavailable),
    /// The dataset or the tokenizer failed.
    #[error("{0}")]
    Data(#[from] neuroshard_data::DataError),
    /// A kernel failed, or the device ran out of memory.
    #[error("{0}")]
    Op(#[from] neuroshard_kernels::ops::OpError),
    /// The forward pass failed.
    #[error("{0}")]
    Forward(#[from] neuroshard_train::model::ModelError),
    /// Evaluation failed, or the checkpoint describes no valid model.
    #[error("{0}")]
    Train(#[from] neuroshard_train::train::Error),
}

impl From<crate::job::Error> for Error {
    fn from(error: crate::job::Error) -> Self {
        match error {
            crate::job::Error::Model(error) => error,
            other => Self::Conversion(Box::new(other)),
        }
    }
}

fn describe_base(name: &str) -> String {
    if name.is_empty() {
        return "names no base model".to_owned();
    }
    format!("names the base model {name:?}, which is not available")
}

/// Suggests a `similar` run, or else explains a bare name such as `gpt2`.
fn missing_model_hint(name: &Path, similar: Option<&Path>) -> String {
    if similar.is_none() && name.components().count() == 1 {
        return "; for a model on the Hugging Face Hub, write OWNER/MODEL".to_owned();
    }
    did_you_mean(similar)
}
