//! The older snapshots that nodes keep, so that an amendment can roll back to one.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};

use super::clocks::{Clocks, Window};
use super::rounds::{Rounds, SnapshotRef};
use crate::Rules;

/// An agreed snapshot that nodes keep, and to which an amendment can roll back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct RestorePoint {
    pub snapshot: SnapshotRef,
    /// The batches that had counted before it.
    pub batches: u64,
    /// How often its model had grown.
    pub size: u8,
}

impl RestorePoint {
    /// The state before the first round.
    pub(crate) fn initial(rules: &Rules) -> Self {
        let snapshot = SnapshotRef { blob: SnapshotRef::initial_blob(), state: rules.outer_state };
        Self { snapshot, batches: 0, size: 0 }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct RestorePoints {
    points: BTreeMap<u64, RestorePoint>,
    pinned: Option<Pin>,
}

/// The oldest snapshot that was recently pinned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct Pin {
    round: u64,
    /// The audit tick until which newer ones do not replace it.
    until: u64,
}

impl RestorePoints {
    pub fn all(&self) -> &BTreeMap<u64, RestorePoint> {
        &self.points
    }

    pub fn pinned(&self) -> Option<u64> {
        self.pinned.map(|pin| pin.round)
    }

    /// Keeps the snapshot before `round`, unless an older one was pinned within the last audit
    /// window. The initial state needs no pin, and must not displace that of a snapshot.
    pub fn pin(&mut self, round: u64, clocks: &Clocks) {
        let recent = self.pinned.filter(|pin| clocks.ticks(Window::Audit) < pin.until);
        if round > 0 && recent.is_none_or(|pin| round <= pin.round) {
            self.pinned = Some(Pin { round, until: clocks.deadline(Window::Audit) });
        }
    }

    /// With the pin's deadline relative to its clock.
    pub fn projected(&self, clocks: &Clocks) -> Self {
        let mut points = self.clone();
        if let Some(pin) = &mut points.pinned {
            pin.until = pin.until.saturating_sub(clocks.ticks(Window::Audit));
        }
        points
    }

    /// Adds the newly agreed snapshots, and thins out those that have left the history, except the
    /// pinned one and the `wanted` ones.
    pub fn rotate(&mut self, rules: &Rules, rounds: &Rounds, wanted: &[u64]) {
        self.points.extend(rounds.iter().filter_map(|(round, record)| {
            let snapshot = record.snapshot?;
            let batches = record.counted_before;
            Some((round, RestorePoint { snapshot, batches, size: record.plan.size }))
        }));
        let interval = rules.snapshot_rounds;
        let slots = rules.restore_points;
        let regular = self.points.keys().filter(|n| slots > 0 && n.is_multiple_of(interval));
        // The Tower of Hanoi backup rotation: slot k has the newest snapshot whose index has k + 1
        // trailing zeros. The history itself has the two newest.
        let slot = |n: u64| (n / interval).trailing_zeros().min(slots.into());
        let newest: BTreeMap<_, _> = regular.map(|n| (slot(*n), *n)).collect();
        let mut kept: BTreeSet<_> = newest.range(1..).map(|(_, n)| *n).collect();
        kept.extend(self.pinned.map(|pin| pin.round));
        kept.extend(wanted);
        self.points.retain(|n, _| kept.contains(n) || rounds.get(*n).is_some());
    }
}
