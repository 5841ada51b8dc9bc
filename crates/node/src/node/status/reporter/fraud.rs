//! Keeps what the node knows of false updates, and does about them, in its status.

use neuroshard_protocol::participant::BackedRollbacks;

use super::{FraudStatus, NodeView, Reporter};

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

    pub(super) fn fraud_status(&mut self, view: &NodeView) -> FraudStatus {
        let ledger = view.replica.ledger();
        let history = self.work.model_history(ledger);
        FraudStatus {
            due_rollback: view.inventory.policy.due_rollback(ledger, &history),
            backed_rollbacks: self.backed_rollbacks.clone(),
            history,
        }
    }
}
