//! Why a round of the outer loop failed.

use std::path::PathBuf;

use crate::collective::RankFailure;
use crate::data::DataError;
use crate::{aggregate, checkpoint, codec, collective, files, train};

/// A failure of the outer loop. The cluster is unchanged, apart from inner steps already taken;
/// after a device failure it must be loaded again.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The inner trainer failed.
    #[error(transparent)]
    Train(#[from] train::Error),
    /// The data loader failed.
    #[error("cannot read the training data")]
    Data(#[from] DataError),
    /// This cluster's update cannot be encoded.
    #[error("cannot encode the update of fragment {fragment} in round {round}")]
    Update {
        /// Which round, from 0.
        round: u64,
        /// Which fragment, from 0.
        fragment: usize,
        /// The cause.
        source: codec::Error,
    },
    /// The updates of a round cannot be aggregated.
    #[error("round {round}: no aggregate; {rejected} updates were rejected")]
    Aggregate {
        /// Which round, from 0.
        round: u64,
        /// How many updates did not count.
        rejected: usize,
        /// The cause.
        source: aggregate::Error,
    },
    /// A value is infinite or NaN.
    #[error("round {round}: {what} has a value that is not finite; nothing was applied")]
    NonFinite {
        /// The affected quantity.
        what: &'static str,
        /// In which round, from 0.
        round: u64,
    },
    /// A call is out of order.
    #[error("fragment {fragment} in round {round}: {what}")]
    OutOfOrder {
        /// Which fragment, from 0.
        fragment: usize,
        /// Its round, from 0.
        round: u64,
        /// What was attempted.
        what: &'static str,
    },
    /// An outer state of another model, or of another division into fragments.
    #[error("the outer state of fragment {fragment} has {found} weights, not {expected}")]
    OtherModel {
        /// Which fragment, from 0.
        fragment: usize,
        /// How many weights it has.
        found: usize,
        /// How many it must have.
        expected: usize,
    },
    /// An inner step lies outside the data assignment.
    #[error("inner step {step} is outside the assigned data (assignment: {assignment})")]
    Unassigned {
        /// The step, from 0.
        step: u64,
        /// What is assigned.
        assignment: String,
    },
    /// Saving or loading failed on all ranks.
    #[error(transparent)]
    Checkpoint(#[from] checkpoint::Error),
    /// A file cannot be read or written.
    #[error(transparent)]
    Files(#[from] files::Error),
    /// The exchange of updates failed.
    #[error("cannot exchange updates")]
    Exchange {
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A saved cluster that cannot be used.
    #[error("{}: {what}; {DAMAGED}", .path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        what: String,
    },
    /// A saved cluster of another job.
    #[error(
        "{} was saved by another job or cluster: {differences}; undo the change, or start in \
         another directory",
        .path.display()
    )]
    OtherJob {
        /// The file.
        path: PathBuf,
        /// The differences: saved and current values.
        differences: String,
    },
}

impl Error {
    /// An [`Error::Exchange`]; for `map_err`.
    pub fn exchange(source: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Exchange { source: Box::new(source) }
    }
}

impl collective::RankError for Error {}

impl From<RankFailure> for Error {
    fn from(failure: RankFailure) -> Self {
        Self::Checkpoint(failure.into())
    }
}

impl From<collective::Error> for Error {
    fn from(error: collective::Error) -> Self {
        Self::Checkpoint(error.into())
    }
}

/// The remedy for a damaged state.
const DAMAGED: &str =
    "restore the directory from a copy, or remove it and resume from the one before";
