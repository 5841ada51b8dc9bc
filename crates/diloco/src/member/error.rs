//! Trainer errors.

use std::path::PathBuf;

use neuroshard_base::diagnostic::{Blame, Diagnose, Diagnostic};
use neuroshard_base::naming::named;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_base::{files, format};
use neuroshard_collective as collective;
use neuroshard_protocol::SpanId;
use neuroshard_train as train;

use super::JobFailure;
use crate::{dispute, outer, spool};

/// Why a member's trainer stops.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnose())]
pub enum Error {
    /// An amendment has made the member private.
    BecamePrivate,
    /// An amendment has made the member public.
    BecamePublic,
    /// A private member was given a different dataset or secret than before.
    OtherPrivateText {
        /// The file that records the earlier one.
        path: PathBuf,
    },
    /// The record of a private member's released updates is damaged, or from another release.
    BegunRounds { path: PathBuf, source: format::Error },
    /// A file cannot be read or written.
    Files(#[from] files::Error),
    /// The genesis file has invalid settings.
    Genesis(#[from] ValidationErrors),
    /// The node's history lacks something, or is damaged. All ranks fail alike.
    History {
        round: u64,
        /// Whether a file is absent, which may change.
        is_missing: bool,
        /// The error of the first rank that failed.
        #[source]
        cause: Diagnostic,
    },
    /// The history has no such public span.
    NoSuchSpan {
        span: SpanId,
        /// The round that should belong to it.
        round: u64,
    },
    /// The trainer for a span cannot be set up. All ranks fail alike.
    Job(#[source] JobFailure),
    /// A test member cannot forge its update.
    Attack(#[source] JobFailure),
    /// The trace for a dispute cannot be stored.
    Dispute(#[from] dispute::Error),
    /// The spool cannot be used.
    Spool(#[from] spool::Error),
    /// An inner step or an update failed.
    Outer(#[from] outer::Error),
    /// The ranks cannot communicate.
    Collective(#[from] collective::Error),
    /// A rank has failed, and all ranks have this error.
    Rank(#[from] Diagnostic),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::BecamePrivate => Diagnostic::new("this member trains on private text now")
                .with_remedy(format!("restart with {} DIR", named("private_text"))),
            Self::BecamePublic => {
                Diagnostic::new("this member trains on the federation's text now")
                    .with_remedy(format!("restart without {}", named("private_text")))
            }
            Self::OtherPrivateText { path } => Diagnostic::new(format!(
                "{}: it belongs to another text or another secret",
                path.display()
            ))
            .with_remedy(
                "a private member must keep both, because nothing accounts for what several leak \
                 together",
            ),
            Self::BegunRounds { path, source } => source.in_file_with_remedy(
                path,
                "move it elsewhere, and do not restore an older copy. The trainer then skips the \
                 round for which it may have released an update",
            ),
            Self::History { round, cause, .. } => cause
                .clone()
                .at(format!("cannot compute the outer state before round {round}"))
                .blaming(Blame::Machine),
            Self::NoSuchSpan { span, round } => Diagnostic::new(format!(
                "round {round} is not in a public span of {} from {}",
                span.author, span.first
            )),
            Self::Job(error) => Diagnostic::from_error(&**error),
            Self::Attack(error) => {
                Diagnostic::from_error(&**error).context("cannot run the attack")
            }
            Self::Rank(failure) => failure.clone(),
            Self::Files(error) => error.diagnose(),
            Self::Genesis(error) => error.diagnose(),
            Self::Dispute(error) => error.diagnose(),
            Self::Spool(error) => error.diagnose(),
            Self::Outer(error) => error.diagnose(),
            Self::Collective(error) => error.diagnose(),
        }
    }
}

impl Error {
    /// The hardware fault that this is, on all ranks alike.
    pub fn hardware_fault(&self) -> Option<&train::HardwareFault> {
        match self {
            Self::Outer(outer::Error::Train(train::Error::Hardware(fault))) => Some(fault),
            _ => None,
        }
    }
}

impl From<train::Error> for Error {
    fn from(error: train::Error) -> Self {
        Self::Outer(error.into())
    }
}
