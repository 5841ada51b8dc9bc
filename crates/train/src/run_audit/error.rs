//! Audit errors.

use std::path::PathBuf;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::files;
use neuroshard_base::naming::named;

/// Why a run could not be audited. A mismatch is a result, not an error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("{0} is not a run directory")]
    NotARun(PathBuf),
    /// The receipt log does not exist.
    #[error(
        "{0} does not exist; a private run keeps no receipts. A federation's model has no such \
         log: `neuroshard audit DIR` replays its spans from a node's directory"
    )]
    NoReceipts(PathBuf),
    /// The receipt log ends with this hash, not the published one.
    #[error("{0}: not the published receipts: their last hash is {1}")]
    NotPublished(PathBuf, Hash),
    /// The receipt log has no segments.
    #[error("{0}: no segment has been completed yet")]
    NoSegments(PathBuf),
    /// The step (first field) is outside the steps that the receipts cover.
    #[error(
        "{at} {0}: the receipts cover steps {1} to {2}",
        at = named("Segments::Step")
    )]
    StepNotCovered(u64, u64, u64),
    /// The settings differ from those of the receipts; one entry per setting.
    #[error("the receipts are for another job: {}", .0.join("; "))]
    OtherJob(Vec<String>),
    /// There is no checkpoint to start the replay from.
    #[error(
        "no checkpoint is left from which these steps can be replayed; a run that will be audited \
         should keep all of them: train.keep_checkpoints=0"
    )]
    NoStartState,
    #[error(transparent)]
    File(#[from] files::Error),
    #[error(transparent)]
    Train(#[from] crate::Error),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Train(error) => error.diagnose(),
            _ => Diagnostic::from_error(self),
        }
    }
}
