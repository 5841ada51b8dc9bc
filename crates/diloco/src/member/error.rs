//! Trainer errors.

use std::path::PathBuf;

use neuroshard_base::files;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_protocol::SpanId;
use neuroshard_train::collective::{RankError, RankFailure};
use neuroshard_train::{collective, train};

use super::JobFailure;
use crate::{diloco, dispute, spool};

/// Why a member's trainer stops.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An amendment has made the member private.
    #[error("this member trains on private text now; restart with --private-text DIR")]
    BecamePrivate,
    /// An amendment has made the member public.
    #[error("this member trains on the federation's text now; restart without --private-text")]
    BecamePublic,
    /// A private member was given a different dataset or secret than before.
    #[error(
        "{}: it belongs to another text or another secret; a private member must keep both, \
         because nothing accounts for what several leak together",
        .path.display()
    )]
    OtherPrivateText {
        /// The file that records the earlier one.
        path: PathBuf,
    },
    /// A file that the trainer needs is damaged.
    #[error("{} is damaged: {what}", .path.display())]
    Damaged { path: PathBuf, what: &'static str },
    /// A file cannot be read or written.
    #[error(transparent)]
    Files(#[from] files::Error),
    /// The genesis file has invalid settings.
    #[error(transparent)]
    Genesis(#[from] ValidationErrors),
    /// The node's history lacks something, or is damaged. All ranks fail alike.
    #[error("cannot compute the outer state before round {round}: {cause}")]
    History {
        round: u64,
        /// Whether a file is absent, which may change.
        is_missing: bool,
        /// The error of the first rank that failed.
        cause: String,
    },
    /// The history has no such public span.
    #[error("round {round} is not in a public span of {} from {}", .span.author, .span.first)]
    NoSuchSpan {
        span: SpanId,
        /// The round that should belong to it.
        round: u64,
    },
    /// The trainer for a span cannot be set up. All ranks fail alike.
    #[error(transparent)]
    Job(JobFailure),
    /// A test member cannot forge its update.
    #[error("cannot run the attack")]
    Attack(#[source] JobFailure),
    /// The trace for a dispute cannot be stored.
    #[error(transparent)]
    Dispute(#[from] dispute::Error),
    /// The spool cannot be used.
    #[error(transparent)]
    Spool(#[from] spool::Error),
    /// An inner step or an update failed.
    #[error(transparent)]
    Outer(#[from] diloco::Error),
    /// The ranks cannot communicate.
    #[error(transparent)]
    Collective(#[from] collective::Error),
    #[error(transparent)]
    Rank(#[from] RankFailure),
}

impl Error {
    /// The hardware fault that this is, on all ranks alike.
    pub fn hardware_fault(&self) -> Option<&train::HardwareFault> {
        match self {
            Self::Outer(diloco::Error::Train(train::Error::Hardware(fault))) => Some(fault),
            _ => None,
        }
    }
}

impl RankError for Error {}

impl From<train::Error> for Error {
    fn from(error: train::Error) -> Self {
        Self::Outer(error.into())
    }
}
