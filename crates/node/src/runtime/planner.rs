//! The participant, with the inventory from which it decides and the orders that it has given.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::SigningKey;
use neuroshard_diloco::spool::CheckOrders;
use neuroshard_protocol::Ledger;
use neuroshard_protocol::participant::{
    BackedRollbacks, Inventory, Orders, Participant, Policy, Turns,
};

use super::AutoBack;

pub(crate) struct Planner {
    participant: Participant,
    pub inventory: Inventory,
    /// The participant's latest orders.
    pub orders: Orders,
    /// A host's check of a volunteer.
    pub checks: CheckOrders,
    /// The history that the spool keeps for this and the next checks.
    pub kept_rounds: Vec<Range<u64>>,
    /// Whether the ledger or the inventory has changed since then.
    pub has_changed: bool,
}

impl Planner {
    pub fn new(key: Arc<SigningKey>, auto_back: AutoBack, backed: BackedRollbacks) -> Self {
        let policy = Policy {
            backs_invitations: auto_back.invitations,
            backs_growth: auto_back.growth,
            declines_rollbacks: auto_back.no_rollback,
            ..Policy::default()
        };
        let mut participant = Participant::new(key);
        participant.restore_rollbacks(backed);
        Self {
            participant,
            inventory: Inventory { policy, ..Inventory::default() },
            orders: Orders::default(),
            checks: CheckOrders::default(),
            kept_rounds: Vec::new(),
            has_changed: true,
        }
    }

    /// Whether something has changed, or the participant has asked to be called by now.
    pub fn is_due(&self, now: Duration) -> bool {
        self.has_changed || self.orders.wake_at.is_some_and(|at| at <= now)
    }

    /// Asks the participant for new orders, and removes from the inventory what they drop.
    pub fn step(&mut self, now: Duration, ledger: &Ledger) {
        self.orders = self.participant.step(now, ledger, &self.inventory);
        let Self { inventory, orders, .. } = self;
        inventory.verdicts.retain(|(dispute, _), _| ledger.spans().dispute(dispute).is_some());
        let dropped = BTreeSet::from_iter(&orders.drop_updates);
        inventory.updates.retain(|key, _| !dropped.contains(key));
        inventory.snapshots.retain(|round, _| !orders.drop_snapshots.contains(round));
        inventory.steps.retain(|round, _| !orders.drop_steps.contains(round));
        self.has_changed = !dropped.is_empty() || !orders.drop_snapshots.is_empty();
    }

    /// Changes what the node backs, or whom it seats as a host.
    pub fn change_policy(&mut self, change: impl FnOnce(&mut Policy)) {
        let before = self.inventory.policy.clone();
        change(&mut self.inventory.policy);
        self.has_changed |= self.inventory.policy != before;
    }

    pub fn backed_rollbacks(&self) -> &BackedRollbacks {
        self.participant.backed_rollbacks()
    }

    /// How long each of this host's volunteers has had its place.
    pub fn turns(&self) -> &Turns {
        self.participant.turns()
    }

    pub fn restore_turns(&mut self, turns: Turns) {
        self.participant.restore_turns(turns);
    }
}
