//! What follows the failure of a formation: who is to blame, and whether to try again.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use std::{io, iter, thread};

use neuroshard_base::error_chain::one_line;
use neuroshard_diloco::{diloco, member};
use neuroshard_node::pool::{Candidate, FailureOrigin, Formation, StageFailure};
use neuroshard_train::train::{self, FaultKind, HardwareFault};

use super::leader::{POLL_PERIOD, PoolLeader};
use super::sizes::ids;
use crate::job::federation::error::FederationError;
use crate::job::{Blame, Error};

impl PoolLeader {
    /// Assigns the blame for a formation of `placed`, in which the leader had `error`. Its own is
    /// the last of the `failures`. Returns the error if it is the leader's own.
    pub(super) fn assign_blame(
        &self,
        placed: &[Candidate],
        failures: &[(Candidate, StageFailure)],
        error: Error,
    ) -> Result<(), Error> {
        if let Some(fault) = hardware_fault(&error) {
            return if self.blame_hardware(placed, fault) { Ok(()) } else { Err(error) };
        }
        if matches!(training_error(&error), Some(train::Error::NonFinite { .. })) {
            return Err(error);
        }
        let present = ids(&self.leader.machines(&[]));
        let gone = failures.iter().find(|(machine, _)| !present.contains(&machine.id));
        let network = failures.iter().find(|(_, it)| it.origin == FailureOrigin::Network);
        let own = failures.iter().rfind(|(_, it)| it.origin == FailureOrigin::Own);
        // Any other failure may have been caused by the network.
        if let (None, Some((machine, failure))) = (network, own) {
            if machine.id == placed[0].id {
                return Err(error);
            }
            self.leader.note_failure(machine, &failure.message);
        } else if let Some((machine, failure)) = gone.or(network).or(failures.last()) {
            // A machine that is still here has only noticed the failure.
            let role = if gone.is_some() { "by" } else { "as seen from" };
            let name = &machine.offer.name;
            let message = &failure.message;
            self.leader.announce(&format!("interrupted {role} {name}: {message}; recovering"));
        }
        if gone.is_none() {
            self.pause(FIRST_PAUSE);
        }
        Ok(())
    }

    /// Bans the machine that a fault points to. If it points to several, each is only charged with
    /// a failure. Returns false if it counts as an error of the leader, which may pass.
    fn blame_hardware(&self, placed: &[Candidate], fault: &HardwareFault) -> bool {
        let ranks: Vec<_> = fault.suspects.iter().map(|it| it.rank).collect();
        // The leader cannot be replaced, and corrupted memory is always detected.
        let is_banned = ranks.len() == 1 && (ranks != [0] || fault.kind == FaultKind::Computation);
        for (rank, machine) in placed.iter().enumerate().filter(|(rank, _)| ranks.contains(rank)) {
            if is_banned {
                self.leader.ban(machine, &fault.to_string());
            } else if rank != 0 {
                self.leader.note_failure(machine, &fault.to_string());
            }
        }
        is_banned || !(ranks.is_empty() || ranks.contains(&0))
    }

    /// Pauses after an `error` of the leader that may pass. Returns any other, and one that lasts.
    pub(super) fn retry_after(&self, error: Error) -> Result<(), Error> {
        let retries = self.retries.fetch_add(1, Ordering::Relaxed);
        if retries >= MAX_RETRIES || !may_pass(&error) || self.stop.is_requested() {
            return Err(error);
        }
        let pause = FIRST_PAUSE * (1 << retries.min(MAX_DOUBLINGS));
        let message = without_advice(&one_line(&error));
        self.leader.announce(&format!("warning: {message}; the leader tries again in {pause:?}"));
        self.pause(pause);
        Ok(())
    }

    /// Notes a checkpoint or a round, after which all retries are available again.
    pub(super) fn note_progress(&self) {
        self.retries.store(0, Ordering::Relaxed);
        self.leader.note_progress();
    }

    fn pause(&self, duration: Duration) {
        let begun = Instant::now();
        while begun.elapsed() < duration && !self.stop.is_requested() {
            thread::sleep(POLL_PERIOD);
        }
    }
}

/// Classifies a rank's error for the leader.
pub(super) fn failure(formation: &Formation, error: &Error) -> StageFailure {
    // All ranks have these, so they say nothing about this one.
    let is_common = matches!(
        training_error(error),
        Some(train::Error::Hardware(_) | train::Error::NonFinite { .. })
    );
    let failure = formation.failure(error, is_common || error.blame() == Blame::OtherRank);
    StageFailure { message: without_advice(&failure.message), ..failure }
}

/// Cuts off the advice to resume by hand, since a pool does that by itself.
fn without_advice(message: &str) -> String {
    let starts = ["; the checkpoints are intact", "; resume without"];
    let end = starts.iter().filter_map(|start| message.find(start)).min();
    message[..end.unwrap_or(message.len())].to_owned()
}

fn hardware_fault(error: &Error) -> Option<&HardwareFault> {
    match training_error(error)? {
        train::Error::Hardware(fault) => Some(fault),
        _ => None,
    }
}

/// The trainer's error within `error`. Transparent wrappers hide it from the chain of sources.
fn training_error(error: &Error) -> Option<&train::Error> {
    let mut found = match error {
        Error::Shared(error) => training_error(error)?,
        Error::Train(error) => error,
        Error::Federation(FederationError::Member(error)) => match error {
            member::Error::Outer(diloco::Error::Train(error)) => error,
            member::Error::Job(error) => training_error(error.downcast_ref()?)?,
            _ => return None,
        },
        _ => return None,
    };
    while let train::Error::ThisRankFailed(inner) = found {
        found = inner;
    }
    Some(found)
}

/// Whether the file system or the hardware may have caused `error`, as opposed to the job.
fn may_pass(error: &Error) -> bool {
    let first: &(dyn std::error::Error + 'static) = error;
    let mut causes = iter::successors(Some(first), |&cause| cause.source());
    if let Some(cause) = causes.find_map(|cause| cause.downcast_ref::<io::Error>()) {
        return cause.kind() != io::ErrorKind::PermissionDenied;
    }
    match error {
        Error::Shared(error) => may_pass(error),
        Error::Checkpoint(_) | Error::Data(_) | Error::FirstStateLost(..) => true,
        Error::Federation(FederationError::Member(member::Error::History { .. })) => true,
        _ => matches!(
            training_error(error),
            Some(train::Error::Hardware(_) | train::Error::Checkpoint(_) | train::Error::Data(_))
        ),
    }
}

const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_DOUBLINGS: u32 = 5;
/// Without progress. The pauses add up to about three minutes.
const MAX_RETRIES: u32 = 10;
