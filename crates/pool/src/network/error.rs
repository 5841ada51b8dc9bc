//! The errors of a pool's network.

use std::io;

use neuroshard_base::crypto::KeyError;
use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_collective as collective;
use neuroshard_node::p2p;
use neuroshard_run::job::Error;

/// Why a machine cannot lead or join a pool.
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// A machine has never reached the leader at these addresses, for this reason.
    #[error(
        "the pool's leader does not respond at {0}. Check that it is running and that its port is \
         open; if its addresses are private, it needs {advertise}",
        advertise = named("advertise")
    )]
    NoLeader(String),
    /// The leader does not admit this machine, or no longer, for this reason.
    #[error("the pool's leader has refused this machine: {0}")]
    Refused(String),
    /// This directory has no status of a pool.
    #[error("no pool has run in {0}; on the leader, name the directory of its run or of its node")]
    NoPool(std::path::PathBuf),
    /// A file of the pool's directory is damaged, or from another release.
    #[error(transparent)]
    State(Diagnostic),
    /// This name belongs to no machine, or to several. The second field lists all.
    #[error("{0:?} does not name exactly one machine; the leader knows: {1}")]
    UnknownMachine(String, String),
    /// The leader's own hardware cannot be trusted, for this reason.
    #[error("this machine cannot lead a pool: {0}; have it tested, and lead from another one")]
    FaultyLeader(String),
    /// The pool with this directory is led by this other process.
    #[error("the pool of {0} already has a leader, {1}; stop that first")]
    InUse(std::path::PathBuf, String),
    /// The machine with this rank did not connect in time.
    #[error("no connection to the machine of stage {0}")]
    Unreachable(usize),
    /// The ranks cannot form a group.
    #[error(transparent)]
    Collective(#[from] collective::Error),
    /// The ports cannot be opened.
    #[error(transparent)]
    Start(#[from] p2p::StartError),
    /// The pool's key cannot be read or written.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A file cannot be written.
    #[error(transparent)]
    File(#[from] files::Error),
    /// The operating system has refused threads or random numbers.
    #[error("cannot start the pool's network")]
    System(#[source] io::Error),
}

impl Diagnose for PoolError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Collective(error) => error.diagnose(),
            Self::Start(error) => error.diagnose(),
            Self::Key(error) => error.diagnose(),
            Self::State(why) => why.clone(),
            _ => Diagnostic::from_error(self),
        }
    }
}

impl From<PoolError> for Error {
    fn from(error: PoolError) -> Self {
        Self::Other(error.diagnose())
    }
}
