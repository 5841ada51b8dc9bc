//! Keeps what the node knows of work that is in doubt, and does about it, in its status.

use neuroshard_protocol::participant::BackedRollbacks;
use neuroshard_protocol::{Ledger, Seat};

use super::{FraudStatus, NodeStatus, NodeView, Reporter};

impl Reporter {
    /// The rollbacks that the node has backed by itself, also before a restart.
    pub fn backed_rollbacks(&self) -> &BackedRollbacks {
        &self.backed_rollbacks
    }

    /// Returns whether they have changed. The next status is then due at once.
    pub fn note_rollbacks(&mut self, backed: &BackedRollbacks) -> bool {
        let has_changed = self.backed_rollbacks != *backed;
        if has_changed {
            self.backed_rollbacks.clone_from(backed);
            self.written_at = None;
        }
        has_changed
    }

    /// The ledger's totals also tell of the rounds that this node has missed.
    pub(super) fn mark_restore_points(&mut self, status: &mut NodeStatus, ledger: &Ledger) {
        let trained = |seat: Seat, round| {
            let totals = ledger.credits().and_then(|credits| credits.before_round(round));
            totals.and_then(|it| it.members.get(&seat)).map_or(0, |it| it.trained_tokens)
        };
        status.mark_restore_points(|seat, round| {
            trained(seat, round) > trained(seat, ledger.open_round())
        });
        self.losses.restore_points.clone_from(&status.losses.restore_points);
    }

    pub(super) fn fraud_status(&self, view: &NodeView) -> FraudStatus {
        let ledger = view.replica.ledger();
        let history = self.work.model_history(ledger);
        FraudStatus {
            is_agreed: ledger.model_history().is_some(),
            due_rollback: self.backed_rollbacks.due(&view.inventory.policy, ledger, &history),
            backed_rollbacks: self.backed_rollbacks.clone(),
            history,
        }
    }
}
