//! Errors of the communication between ranks.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use neuroshard_base::diagnostic::{Blame, Diagnose, Diagnostic, OsError, OtherVersion, Section};

/// A failure of communication. The job cannot continue after it, but can resume from a checkpoint.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// Some ranks did not respond in time.
    #[error(
        "rank {} silent for {:.1} s: it hangs, or the network to it is cut",
        list(.ranks), .waited.as_secs_f64()
    )]
    Silent { ranks: Vec<usize>, waited: Duration },
    /// A rank has exited.
    #[error("rank {rank} is gone: its process ended or its connection broke")]
    Lost { rank: usize },
    /// A rank sent an unexpected message: its code, configuration or step differs.
    #[error("rank {rank} is out of step: {what}")]
    OutOfStep {
        rank: usize,
        /// What was expected, and what arrived.
        what: String,
    },
    /// The number of contributors to a sum is not the number of ranks.
    #[error("a sum over {want} ranks has {got} contributors; the result is rejected")]
    Contributors {
        /// Number of ranks in the group.
        want: usize,
        /// Number of contributors counted.
        got: usize,
    },
    /// These ranks cannot form the group.
    #[error("{what}")]
    Group {
        /// The cause and the remedy.
        what: String,
    },
    /// The job could not be started.
    #[error("cannot start the ranks: {what}")]
    Start {
        /// The cause and the remedy.
        what: String,
    },
    /// The operating system has refused something.
    #[error("{what}: {source}")]
    System {
        /// What was done.
        what: String,
        source: OsError,
    },
    /// A library or a connection has failed.
    #[error("{what}: {cause}")]
    Transport {
        /// What was done, and with which rank.
        what: String,
        /// The error message of the library or OS.
        cause: String,
    },
    /// A rendezvous file cannot be used.
    #[error("{}: {why}", .path.display())]
    File {
        path: PathBuf,
        /// The cause and the remedy.
        why: String,
    },
    /// Another release has written a rendezvous file.
    #[error("{}: {versions}", .path.display())]
    Version { path: PathBuf, versions: OtherVersion },
}

impl Error {
    /// An [`Error::System`]; for `map_err`.
    pub(super) fn system(what: impl Display) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { what: what.to_string(), source: source.into() }
    }
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        let (section, blame) = match self {
            Self::Version { path, versions } => return versions.diagnose().at(path.display()),
            Self::Silent { ranks, .. } => (Section::Ranks, Blame::Ranks(ranks.clone())),
            Self::Lost { rank } | Self::OutOfStep { rank, .. } => {
                (Section::Ranks, Blame::Ranks(vec![*rank]))
            }
            Self::Contributors { .. } => (Section::Ranks, Blame::Ranks(Vec::new())),
            // The number of ranks does not fit the stages or the shards of the batch.
            Self::Group { .. } => (Section::Start, Blame::Settings),
            _ => (Section::Start, Blame::Ranks(Vec::new())),
        };
        Diagnostic::from_error(self).see(section).blaming(blame)
    }
}

/// Formats ranks as `1, 2, 5`.
pub(super) fn list(ranks: &[usize]) -> String {
    ranks.iter().map(usize::to_string).collect::<Vec<_>>().join(", ")
}
