//! Why an attempt to work for the host has failed.

use std::path::PathBuf;

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::naming::named;
use neuroshard_run::job::Error;

/// The errors of a volunteer.
#[derive(Debug, thiserror::Error)]
pub enum VolunteerError {
    /// This machine has failed these checks for a volunteer.
    #[error("this machine cannot volunteer for this run: {}; see above", .0.join(", "))]
    CannotVolunteer(Vec<&'static str>),
    /// A volunteer trusts its host with its key's seat, so that must not be an invited member's.
    #[error(
        "the key in {0} is that of an invited member; volunteer with a new {dir}",
        dir = named("dir")
    )]
    InvitedKey(PathBuf),
    /// The host has revoked a volunteer's personal code.
    #[error("the host has revoked this volunteer's address; ask it for a new one")]
    Revoked,
    /// A volunteer cannot read what its host says about the run, for this reason.
    #[error("this release cannot take part in the host's run; install the host's: {0}")]
    UnusableRun(String),
    /// A volunteer uses more memory than its limit, although the forecast was below it.
    #[error(
        "this run needs more memory than {memory} allows",
        memory = named("memory_bytes")
    )]
    MemoryLimit,
    /// Any member could fail in this way.
    #[error(transparent)]
    Job(Error),
}

impl<E: Into<Error>> From<E> for VolunteerError {
    fn from(error: E) -> Self {
        Self::Job(error.into())
    }
}

impl Diagnose for VolunteerError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Job(error) => error.diagnose(),
            _ => Diagnostic::from_error(self),
        }
    }
}
