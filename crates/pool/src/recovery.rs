//! What follows the failure of a formation: who is to blame, and whether to try again.

use std::sync::atomic::Ordering;
use std::time::Duration;

use neuroshard_base::diagnostic::{Blame, Diagnose};
use neuroshard_federation::sleep;
use neuroshard_run::job::Error;
use neuroshard_train as train;
use neuroshard_train::{FaultKind, HardwareFault};

use super::leader::PoolLeader;
use super::sizes::ids;
use crate::network::{Candidate, FailureOrigin, Formation, StageFailure};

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
        // To the other machines, the leader is the peer that keeps their files.
        let is_own_disk = *error.diagnose().blame() == Blame::Peer;
        if is_own_disk || matches!(error, Error::Train(train::Error::NonFinite { .. })) {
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
            sleep(FIRST_PAUSE, &self.stop);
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
        let failure = error.diagnose();
        let may_pass = matches!(failure.blame(), Blame::Machine | Blame::Peer);
        if retries >= MAX_RETRIES || !may_pass || self.stop.is_requested() {
            return Err(error);
        }
        let pause = FIRST_PAUSE * (1 << retries.min(MAX_DOUBLINGS));
        // Without the advice to resume by hand, since a pool does that by itself.
        let message = failure.summary();
        self.leader.announce(&format!("warning: {message}; the leader tries again in {pause:?}"));
        sleep(pause, &self.stop);
        Ok(())
    }

    /// Notes a checkpoint or a round, after which all retries are available again.
    pub(super) fn note_progress(&self) {
        self.retries.store(0, Ordering::Relaxed);
        self.leader.note_progress();
    }
}

/// Classifies a rank's error for the leader.
pub(super) fn failure(formation: &Formation, error: &Error) -> StageFailure {
    // All ranks have these, so they say nothing about this one.
    let is_common =
        matches!(error, Error::Train(train::Error::Hardware(_) | train::Error::NonFinite { .. }));
    let failure = error.diagnose();
    let is_of_other_rank = failure.origin().is_some_and(|origin| !origin.is_this_rank);
    formation.failure(&failure, is_common || is_of_other_rank)
}

fn hardware_fault(error: &Error) -> Option<&HardwareFault> {
    match error {
        Error::Train(train::Error::Hardware(fault)) => Some(fault),
        _ => None,
    }
}

const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_DOUBLINGS: u32 = 5;
/// Without progress. The pauses add up to about three minutes.
const MAX_RETRIES: u32 = 10;
