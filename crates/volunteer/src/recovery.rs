//! What a volunteer does after an error. Its owner may be away for weeks, so nearly every error
//! leads to a pause and another attempt.

use std::panic::{self, AssertUnwindSafe};
use std::time::Duration;

use crate::VolunteerError;
use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_node as node;
use neuroshard_node::JoinError;
use neuroshard_run::job::{Error, FederationError};

use super::limits::about;
use super::{Activity, Volunteer};

/// A pause that doubles with every attempt.
#[derive(Default)]
pub(super) struct Backoff(Duration);

#[derive(Debug, PartialEq, Eq)]
enum Remedy {
    /// Only its owner can help.
    GiveUp,
    /// Its owner probably has to help, but the host may also undo what it has changed.
    WaitForOwner,
    /// The attempt was interrupted, or the host has moved on to another run.
    StartOver,
    WaitForHost,
    /// The cause is outside of its directory, and may pass.
    WaitForMachine,
    /// The cause may be in its files, all of which the host can give back.
    ClearCache,
}

impl Volunteer<'_> {
    /// Waits until the next attempt is due, or returns `error` if none could succeed.
    pub(super) fn recover(&mut self, error: VolunteerError) -> Result<(), VolunteerError> {
        let why = explain(&error);
        let remedy = remedy(&error);
        let pause = match remedy {
            Remedy::GiveUp => return Err(error),
            Remedy::WaitForOwner if self.is_new => return Err(error),
            Remedy::StartOver => {
                self.presence.wait(FIRST_PAUSE);
                return Ok(());
            }
            Remedy::WaitForHost | Remedy::WaitForOwner => self.silence.next(MAX_HOST_PAUSE),
            Remedy::WaitForMachine => self.failures.next(MAX_MACHINE_PAUSE),
            Remedy::ClearCache => {
                self.clear_cache(&why);
                self.failures.next(MAX_DOWNLOAD_PAUSE)
            }
        };
        let text = format!("{why}; retrying in {}", about(pause));
        self.presence.show(&match remedy {
            Remedy::WaitForOwner => Activity::Blocked(text),
            _ => Activity::Waiting(text),
        });
        self.presence.wait(pause);
        Ok(())
    }

    /// If that fails too, the next attempt ends with a fitting error.
    pub(super) fn clear_cache(&mut self, why: &str) {
        self.presence.notify(&match self.config.dir.clear_cache() {
            Ok(()) => format!("the downloads are deleted, and will be fetched again: {why}"),
            Err(error) => one_line(&error),
        });
    }
}

fn remedy(error: &VolunteerError) -> Remedy {
    match error {
        VolunteerError::CannotVolunteer(_) | VolunteerError::InvitedKey(_) => Remedy::GiveUp,
        // A host that has lost its codes looks like one that has revoked them.
        VolunteerError::UnusableRun(_) | VolunteerError::Revoked => Remedy::WaitForOwner,
        VolunteerError::MemoryLimit => Remedy::WaitForMachine,
        VolunteerError::Job(error) => job_remedy(error),
    }
}

fn job_remedy(error: &Error) -> Remedy {
    if files::is_transient(error) {
        return Remedy::WaitForMachine;
    }
    match error {
        Error::Device(_) | Error::OutOfMemory(_) => Remedy::WaitForMachine,
        Error::Federation(FederationError::Join(error)) => match &**error {
            JoinError::Stopped | JoinError::OtherRun(_) => Remedy::StartOver,
            JoinError::Code(_) | JoinError::OtherHost | JoinError::OtherRelease(_) => {
                Remedy::WaitForOwner
            }
            JoinError::Node(error) => node_remedy(error),
            _ => Remedy::WaitForHost,
        },
        Error::Federation(FederationError::Node(error)) => node_remedy(error),
        Error::Federation(FederationError::Outgrown(..)) => Remedy::WaitForMachine,
        _ => Remedy::ClearCache,
    }
}

fn node_remedy(error: &node::Error) -> Remedy {
    match error {
        node::Error::Key(_) | node::Error::KeyMissing { .. } => Remedy::GiveUp,
        node::Error::KeyElsewhere
        | node::Error::Locked { .. }
        | node::Error::InUse { .. }
        | node::Error::Network(_)
        | node::Error::Runtime(_)
        | node::Error::TooFewThreads { .. } => Remedy::WaitForMachine,
        _ => Remedy::ClearCache,
    }
}

/// The remedies of a node and a trainer are for an invited member's operator.
fn explain(error: &VolunteerError) -> String {
    let failure = error.diagnose();
    let text = failure.to_string();
    // Further lines are tables and lists.
    let summary = failure.summary().lines().next().unwrap_or_default().to_owned();
    let VolunteerError::Job(error) = error else { return text };
    match error {
        Error::Federation(FederationError::Join(error)) => match &**error {
            JoinError::Unreachable { source, .. } => {
                format!("the host does not answer, or this machine is offline ({source})")
            }
            JoinError::NoLedger => "seated, but the host has not sent the ledger yet".into(),
            JoinError::Node(_) => summary,
            _ => text,
        },
        Error::Federation(FederationError::Node(error))
            if matches!(**error, node::Error::KeyElsewhere) =>
        {
            "another volunteer works with a copy of this key; give each machine its own".into()
        }
        _ => summary,
    }
}

/// The database library panics on some damaged files. Nothing that a panic has left is used again.
pub(super) fn catch_panic(
    run: impl FnOnce() -> Result<(), VolunteerError>,
) -> Result<(), VolunteerError> {
    panic::catch_unwind(AssertUnwindSafe(run))
        .unwrap_or_else(|_| Err(Diagnostic::new("the node or the trainer has crashed").into()))
}

impl Backoff {
    /// Whether the last attempt has succeeded.
    pub fn is_new(&self) -> bool {
        self.0.is_zero()
    }

    pub fn next(&mut self, longest: Duration) -> Duration {
        self.0 = (2 * self.0).clamp(FIRST_PAUSE, longest);
        self.0
    }
}

const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// An attempt without an answer costs a few kilobytes.
const MAX_HOST_PAUSE: Duration = Duration::from_secs(180);
const MAX_MACHINE_PAUSE: Duration = Duration::from_secs(600);
/// A failure that no download cures must not cost the model's size again and again.
const MAX_DOWNLOAD_PAUSE: Duration = Duration::from_secs(24 * 3600);

#[cfg(test)]
mod tests {
    use std::io;

    use rustix::io::Errno;

    use super::*;

    #[test]
    fn only_what_may_be_damage_costs_the_downloads() {
        let file = |errno: Errno| files::Error::new("write", "x".as_ref())(errno.into());
        let damaged = || node::Error::Damaged { source: io::Error::other("garbage") };
        for (error, expected) in [
            (VolunteerError::from(damaged()), Remedy::ClearCache),
            (JoinError::Node(damaged()).into(), Remedy::ClearCache),
            (file(Errno::ACCESS).into(), Remedy::ClearCache),
            (catch_panic(|| panic!("a damaged page")).unwrap_err(), Remedy::ClearCache),
            (file(Errno::NOSPC).into(), Remedy::WaitForMachine),
            (node::Error::Files(file(Errno::DQUOT)).into(), Remedy::WaitForMachine),
            (node::Error::KeyElsewhere.into(), Remedy::WaitForMachine),
            (JoinError::NoLedger.into(), Remedy::WaitForHost),
            (VolunteerError::Revoked, Remedy::WaitForOwner),
        ] {
            assert_eq!(remedy(&error), expected, "{error}");
        }
    }
}
