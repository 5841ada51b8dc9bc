//! Restore points, and the rollback to one of them.
//!
//! A rollback cannot wait for a close: after a divergence, no trainer delivers an update. So it
//! cancels the open round, and declares the old file the agreed snapshot before the next one.
//! Trainers, auditors and new nodes start from that as from any snapshot, and no replay ever
//! crosses a cancelled round.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};

use super::{Ledger, LedgerEvent, Window};
use crate::crypto::Hash;
use crate::protocol::{Amendment, BlobRef, TrainingChanges};

/// An agreed snapshot that nodes keep, and to which an amendment can roll back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct RestorePoint {
    /// Its file.
    pub snapshot: BlobRef,
    /// The hash of its outer state.
    pub state: Hash,
    /// The batches that had counted before it.
    pub batches: u64,
    /// How often its model had grown.
    size: u8,
}

/// What the ledger keeps for amendments.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Governance {
    /// The accepted changes that wait for the open round to close.
    pub scheduled: TrainingChanges,
    pub last: Option<Amendment>,
    restore_points: BTreeMap<u64, RestorePoint>,
    /// The oldest snapshot that was recently pinned, and the audit epoch until which newer ones do
    /// not replace it.
    pinned: Option<(u64, u64)>,
}

impl Ledger {
    /// The snapshots to which the federation can roll back, by the round before which they
    /// were taken.
    pub fn restore_points(&self) -> &BTreeMap<u64, RestorePoint> {
        &self.governance.restore_points
    }

    /// Keeps the snapshot before a false span, so that the members can undo its updates.
    pub(super) fn keep_snapshot_before_fraud(&mut self, first: u64) {
        self.pin_snapshot(self.snapshot_before(first));
    }

    /// Keeps this snapshot, unless an older one was pinned within the last audit window.
    fn pin_snapshot(&mut self, snapshot: u64) {
        let (epoch, size) = (self.epoch(Window::Audit), self.growths.size(self.progress.open));
        let is_usable = |snapshot| snapshot > 0 && self.growths.size(snapshot) == size;
        let recent =
            self.governance.pinned.filter(|(old, until)| epoch < *until && is_usable(*old));
        if is_usable(snapshot) && recent.is_none_or(|(earlier, _)| snapshot <= earlier) {
            self.governance.pinned = Some((snapshot, self.deadline(Window::Audit)));
        }
    }

    /// The targets of the rollbacks that a third of the stake backs, so at most two.
    pub(super) fn backed_rollbacks(&self) -> Vec<u64> {
        let backed = self.proposals().into_iter().filter(|it| self.includes_honest(it.stake));
        backed.filter_map(|proposal| proposal.amendment.rollback).collect()
    }

    /// Adds the newly agreed snapshots, and thins out those that have left the history.
    pub(super) fn rotate_restore_points(&mut self) {
        // An attacker can withdraw its own vote, or void a proposal that names it by leaving.
        self.backed_rollbacks().into_iter().for_each(|target| self.pin_snapshot(target));
        let mut points = std::mem::take(&mut self.governance.restore_points);
        points.extend(self.rounds.iter().filter_map(|(round, record)| {
            let (snapshot, state) = (record.agreed_snapshot()?, record.agreed_state()?);
            let (batches, size) = (record.counted_before, record.plan.size);
            Some((*round, RestorePoint { snapshot, state, batches, size }))
        }));
        let (interval, slots) = (self.rules.snapshot_rounds, self.rules.restore_points);
        let regular = points.keys().filter(|n| slots > 0 && n.is_multiple_of(interval));
        // The Tower of Hanoi backup rotation: slot k has the newest snapshot whose index has k + 1
        // trailing zeros. The history itself has the two newest.
        let slot = |n: u64| (n / interval).trailing_zeros().min(slots.into());
        let newest: BTreeMap<_, _> = regular.map(|n| (slot(*n), *n)).collect();
        let mut kept: BTreeSet<_> = newest.range(1..).map(|(_, n)| *n).collect();
        kept.extend(self.governance.pinned.map(|(snapshot, _)| snapshot));
        // A vote can take days.
        kept.extend(self.backed_rollbacks());
        let size = self.growths.size(self.progress.open);
        points.retain(|n, point| {
            point.size == size && (kept.contains(n) || self.rounds.contains_key(n))
        });
        self.governance.restore_points = points;
    }

    /// Cancels the open round, and plans the next two from the snapshot before round `to`.
    /// The schedule goes back too. The data does not, so batches that caused a spike are skipped.
    pub(super) fn roll_back(&mut self, to: u64, events: &mut Vec<LedgerEvent>) {
        let Some(point) = self.governance.restore_points.get(&to).copied() else { return };
        let cancelled = self.progress.open;
        let Some(record) = self.rounds.get_mut(&cancelled) else { return };
        record.is_cancelled = true;
        let batches_per_step = record.plan.schedule.batches_per_step;
        self.pending = Default::default();
        self.end_all_spans();
        self.growths.rounds.retain(|growth| *growth < cancelled);
        self.growths.ready_rounds = 0;
        self.apply_scheduled();
        let open = cancelled.saturating_add(1);
        (self.progress.open, self.progress.batches) = (open, point.batches);
        self.plan_round(open, batches_per_step);
        self.plan_round(open.saturating_add(1), batches_per_step);
        self.rounds.entry(open).and_modify(|record| record.restore(point));
        events.push(LedgerEvent::RolledBack { cancelled, to });
        events.extend(self.is_finished().then_some(LedgerEvent::Finished));
    }
}
