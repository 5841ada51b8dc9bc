//! The errors of a job, and which rank should report one.

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;

use neuroshard_base::files;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::DataError;
use neuroshard_kernels::backend;
use neuroshard_train::collective::RankFailure;
use neuroshard_train::parallel::DoesNotFit;
use neuroshard_train::{checkpoint, collective, run_audit, train};

use super::model::did_you_mean;
use super::{ModelError, command_line};
use crate::config;

/// Why a job could not be opened, trained or audited. Messages name the file, setting or rank at
/// fault, and the remedy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The config file or an override cannot be read, or is invalid on its own.
    #[error(transparent)]
    Config(#[from] config::Error),
    /// Settings do not fit the dataset, the ranks or the run that they continue.
    #[error(transparent)]
    InvalidSettings(#[from] ValidationErrors),
    /// The model has fewer embedding rows than the dataset's tokenizer has tokens.
    #[error(
        "model.vocab: {vocab}, but the tokenizer of {data} has {needed} tokens; use --set \
         model.vocab={needed} or more"
    )]
    VocabTooSmall {
        /// The model's vocabulary size.
        vocab: usize,
        /// The tokenizer's vocabulary size.
        needed: usize,
        /// The dataset's directory.
        data: PathBuf,
    },
    /// The directory holds no run to resume. The second field is a run with a similar name.
    #[error(
        "there is no run in {} to resume{}\n  --resume-or-start starts one if there is none",
        .0.display(), did_you_mean(.1.as_deref())
    )]
    NothingToResume(PathBuf, Option<PathBuf>),
    /// The run to resume was stopped before its first checkpoint.
    #[error(
        "{0} has no checkpoint to resume from; to start it again:\n  {command}",
        command = command_line(["train", "--out", &(.0.to_string_lossy()), "--resume-or-start"])
    )]
    NoCheckpointToResume(PathBuf),
    /// A new run would overwrite another.
    #[error("{dir} holds a run already; {remedy}")]
    RunExists {
        /// The directory of both runs.
        dir: PathBuf,
        /// What to do about it, appended to the message.
        remedy: String,
    },
    /// The directory to resume is a checkpoint of the run in the second field.
    #[error("{0} is a checkpoint; resume its run {1}, or start a new run from it with --from")]
    ResumesCheckpoint(PathBuf, PathBuf),
    /// The run started from the checkpoint in the second field, and has lost its own checkpoints.
    #[error(
        "{0} has no readable checkpoint, and its initial weights were not random: it began from \
         {1}. Start from there again, in a new directory"
    )]
    FirstStateLost(PathBuf, String),
    /// A resumed run has other values for settings that affect results.
    #[error("{dir} has different settings: {}; undo the change{remedy}", .differences.join("; "))]
    SettingsChanged {
        /// The directory of the run that was to be resumed.
        dir: PathBuf,
        /// One entry per setting, with its old and new value.
        differences: Vec<String>,
        /// What to do about it, appended to the message.
        remedy: String,
    },
    /// The files given to a resumed run are not those that it began with.
    #[error(
        "{data}: not the text that {run} began with; it has changed, or it is another one. To \
         resume with the original text, leave out the files. To train on this text, start a new \
         run with --out, and add --from {quoted} to keep what the model has learned",
        quoted = neuroshard_base::shell::quote(.run)
    )]
    TextChanged {
        /// The directory of the run.
        run: PathBuf,
        /// The names of the files.
        data: String,
    },
    /// A new run would start from this checkpoint of a differentially private run.
    #[error(
        "{0} is from a private run, and a new run would not account for the privacy budget that it \
         has spent; resume that run (--resume), or start from a public model"
    )]
    PrivateParent(PathBuf),
    /// The model of this run cannot grow to the requested one.
    #[error("{0}: its model cannot grow to this one: {1}")]
    CannotGrow(PathBuf, ValidationErrors),
    /// The checkpoint to start from does not exist, or has another tokenizer than the dataset.
    #[error(transparent)]
    Model(#[from] ModelError),
    /// The run cannot be audited.
    #[error(transparent)]
    RunAudit(#[from] run_audit::Error),
    /// A model has no manifest to check it against.
    #[error(
        "{0} has no manifest on this machine. A model that NeuroShard has exported comes with \
         provenance.json, or with NAME.gguf.provenance.json; download all of its files"
    )]
    NoManifest(PathBuf),
    /// A path does not hold what an operation needs.
    #[error(transparent)]
    Inspect(#[from] super::InspectError),
    /// The device is not available.
    #[error(transparent)]
    Device(#[from] backend::Unavailable),
    /// The dataset cannot be read.
    #[error(transparent)]
    Data(#[from] DataError),
    /// A checkpoint cannot be read.
    #[error(transparent)]
    Checkpoint(#[from] checkpoint::Error),
    /// A file cannot be read or written.
    #[error(transparent)]
    File(#[from] files::Error),
    /// An output directory is occupied or cannot be written.
    #[error(transparent)]
    Export(#[from] neuroshard_train::export::Error),
    /// The model does not fit in the memory of the ranks.
    #[error(transparent)]
    OutOfMemory(#[from] Box<DoesNotFit>),
    /// Training, or communication between ranks, failed.
    #[error(transparent)]
    Train(#[from] train::Error),
    /// A federation cannot be founded, or one of its members has failed.
    #[cfg(feature = "federation")]
    #[error(transparent)]
    Federation(#[from] super::FederationError),
    /// With several ranks: this rank's own failure, which the other ranks know of.
    #[error(transparent)]
    Shared(#[from] Arc<Error>),
}

impl Error {
    /// An [`Error::InvalidSettings`] for one setting.
    pub(crate) fn invalid(key: &str, reason: impl Display) -> Self {
        ValidationErrors::single(key, reason).into()
    }

    /// Whose failure this is.
    pub(crate) fn blame(&self) -> Blame {
        match self {
            Self::Shared(_) | Self::Train(train::Error::ThisRankFailed(_)) => Blame::Shared,
            Self::Train(train::Error::OtherRankFailed(_)) => Blame::OtherRank,
            Self::Train(train::Error::Exchange { .. } | train::Error::Collective(_)) => {
                Blame::Communication
            }
            _ => Blame::ThisRank,
        }
    }

    /// The ranks that the message names.
    pub(crate) fn ranks(&self) -> Vec<usize> {
        match self {
            Self::Shared(error) => error.ranks(),
            Self::Train(
                train::Error::Exchange { source, .. }
                | train::Error::Collective(source)
                | train::Error::Checkpoint(checkpoint::Error::Collective(source)),
            ) => source.ranks(),
            Self::Train(train::Error::RanksDiffer { ranks, .. }) => ranks.clone(),
            _ => Vec::new(),
        }
    }
}

/// Whose failure an error is, ordered from the most informative report to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Blame {
    /// This rank failed, and all other ranks know it.
    Shared,
    /// This rank failed.
    ThisRank,
    /// Another rank did not respond.
    Communication,
    /// Another rank failed, and reports the error itself.
    OtherRank,
}

impl From<collective::Error> for Error {
    fn from(error: collective::Error) -> Self {
        Self::Train(error.into())
    }
}

impl From<RankFailure> for Error {
    fn from(failure: RankFailure) -> Self {
        Self::Train(failure.into())
    }
}

impl collective::RankError for Error {
    fn once_agreed(self, is_first: bool, first: RankFailure) -> Self {
        if is_first { Arc::new(self).into() } else { first.into() }
    }
}
