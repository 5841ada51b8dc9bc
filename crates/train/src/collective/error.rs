//! Errors of the communication between ranks.

use std::path::PathBuf;
use std::time::Duration;

/// A failure of communication. The job cannot continue after it, but can resume from a checkpoint.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// Some ranks did not respond in time.
    #[error(
        "rank {} silent for {:.1} s: it hangs, or the network to it is cut",
        list(.ranks), .waited.as_secs_f64()
    )]
    Silent {
        /// These ranks.
        ranks: Vec<usize>,
        /// For how long.
        waited: Duration,
    },
    /// A rank has ended.
    #[error("rank {rank} is gone: its process ended or its connection broke")]
    Lost {
        /// This rank.
        rank: usize,
    },
    /// A rank sent an unexpected message: its code, configuration or step differs.
    #[error("rank {rank} is out of step: {what}")]
    OutOfStep {
        /// This rank.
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
    /// The library or the operating system reported a failure.
    #[error("{what}: {cause}")]
    Transport {
        /// What was done, and with which rank.
        what: String,
        /// The text of the library or system.
        cause: String,
    },
    /// A rendezvous file cannot be used.
    #[error("{}: {why}", .path.display())]
    File {
        /// This file.
        path: PathBuf,
        /// The cause and the remedy.
        why: String,
    },
}

impl Error {
    /// The ranks that the error names.
    pub fn ranks(&self) -> Vec<usize> {
        match self {
            Self::Silent { ranks, .. } => ranks.clone(),
            Self::Lost { rank } | Self::OutOfStep { rank, .. } => vec![*rank],
            _ => Vec::new(),
        }
    }
}

/// `1, 2, 5`.
pub(super) fn list(ranks: &[usize]) -> String {
    ranks.iter().map(usize::to_string).collect::<Vec<_>>().join(", ")
}
