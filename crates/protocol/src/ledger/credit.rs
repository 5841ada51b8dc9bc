//! Keeps the [`Credits`](super::Credits) of a federation whose genesis file asks for them.

use super::{AuditState, Ledger};
use crate::{ClosedRound, Seat, SpanId};

impl Ledger {
    /// Credits the updates of the open round, just before it closes.
    pub(super) fn credit_round(&mut self, closed: &ClosedRound) {
        let sources = self.mixture(&closed.plan.sources).to_vec();
        let corpora = self.corpora();
        let Some(credits) = &mut self.credits else { return };
        credits.add_round(closed, &sources, &corpora, self.rules.batch_tokens);
        credits.state(closed.plan.round.saturating_add(1));
    }

    /// Credits an attestation, before it is recorded.
    pub(super) fn credit_attestation(&mut self, auditor: Seat, id: &SpanId) {
        let Some((credits, span)) = self.credits.as_mut().zip(self.spans.get(id)) else { return };
        let tokens = span.batches.saturating_mul(self.rules.batch_tokens);
        credits.add_audit(auditor, tokens);
        if span.audits.values().all(|audit| *audit != AuditState::Attested) {
            credits.add_replay(id, tokens);
        }
    }

    /// Follows an amendment that has opened a round, which may have rolled back to `restored`.
    pub(super) fn credit_new_charter(&mut self, restored: Option<u64>) {
        let open = self.open_round();
        let Some(credits) = &mut self.credits else { return };
        if let Some(to) = restored {
            credits.roll_back(to, open);
        }
        credits.state(open);
    }

    /// Ends a block, after the history has been pruned.
    pub(super) fn finish_credits(&mut self) {
        let open = self.open_round();
        let is_finished = self.is_finished();
        let Some(credits) = &mut self.credits else { return };
        if is_finished {
            credits.state_final(open, self.spans.iter().count());
        }
        credits.retain(|round| {
            round.saturating_add(1) >= open
                || self.rounds.is_snapshot_due(round)
                || self.restore_points.all().contains_key(&round)
        });
    }
}
