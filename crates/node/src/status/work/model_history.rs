//! The [`ModelHistory`] of a federation whose ledger keeps none, from a node's log.

use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::json_lines::LineCursor;
use neuroshard_protocol::{Doubt, Ledger, ModelHistory, Offence, Seat};

use super::{WORK_FILE, WorkHistory};
use crate::{ConvictionStatus, NodeStatus, Standing};

/// The history up to `ledger`: its own, or else that of the log in the node's `dir`.
pub fn model_history_in(dir: &Path, ledger: &Ledger) -> ModelHistory {
    if let Some(history) = ledger.model_history() {
        return history.clone();
    }
    let convictions = ledger.convictions().recent().iter();
    let convictions = convictions.map(|it| ConvictionStatus::new(it, String::new()));
    WorkHistory::read(dir, ledger.rules().federation, convictions).up_to(ledger)
}

impl NodeStatus {
    /// The history up to this status, from the log in its `dir`.
    pub(in crate::status) fn logged_history(&self, dir: &Path) -> ModelHistory {
        let log = WorkHistory::read(dir, self.federation, self.convictions.iter().cloned());
        let active = self.members.iter().filter(|member| member.standing == Standing::Active);
        log.completed(self.round, active.map(|member| member.seat))
    }
}

impl WorkHistory {
    /// What can be read of the log of `federation` in `dir`, with the `convictions` that it lacks.
    fn read(
        dir: &Path,
        federation: Hash,
        convictions: impl Iterator<Item = ConvictionStatus>,
    ) -> Self {
        let mut log = Self::default();
        _ = log.read_new(&dir.join(WORK_FILE), &mut LineCursor::default());
        if log.federation != Some(federation) {
            log = Self::default();
        }
        convictions.for_each(|conviction| _ = log.add_conviction(&conviction));
        log
    }

    pub(super) fn up_to(&self, ledger: &Ledger) -> ModelHistory {
        let seats = ledger.members().invited().filter(|it| !it.is_removed()).map(|it| it.seat);
        let active = seats.filter(|seat| !ledger.convictions().is_suspended(*seat));
        self.completed(ledger.open_round(), active)
    }

    /// The history before the round `open`, in which the `active` members are not suspended.
    fn completed(&self, open: u64, active: impl Iterator<Item = Seat>) -> ModelHistory {
        let mut history = self.model.clone();
        if self.next_round < open {
            history.seen_from = open;
        }
        active.for_each(|seat| history.reinstate(seat));
        history
    }

    /// Notes a new conviction. A timeout whose dispute this log has missed may be an author's.
    pub(super) fn cast_doubt(&mut self, conviction: &ConvictionStatus) {
        let ConvictionStatus { seat, id: author, round, offence, was_challenged, .. } = *conviction;
        if offence.proves_update_false() || was_challenged.unwrap_or(offence == Offence::TimedOut) {
            let end = self.next_round;
            let doubt = Doubt { seat, author, round, offence, end, batches: 0, is_kept: false };
            self.model.doubts.push(doubt);
        }
    }
}
