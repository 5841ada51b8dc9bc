//! The member's turns in disputes: computing a move, and handing it to the node.

use std::time::Duration;

use super::audits::{LONG_RETRY, is_pending, retry_after};
use super::trainer::{Exit, Report};
use super::{Error, MemberTrainer, MoveOutcome, TrainingEvent, from_rank_zero};
use crate::protocol::participant::AuditOrder;
use crate::protocol::{Move, Transcript};

impl MemberTrainer<'_> {
    /// Whether the member is a party to an open dispute that these ranks can play. Collective.
    pub(super) fn has_disputes(&self) -> Result<bool, Error> {
        let disputed = || Ok(self.setup.spool.disputed_arithmetics()?);
        Ok(from_rank_zero(self.engine.world(), disputed)?.0 & self.setup.replays.0 != 0)
    }

    /// Whether the member is to move in a dispute on which no other process works. Collective.
    pub(super) fn has_turn(&self) -> Result<bool, Error> {
        let is_turn = |order: &AuditOrder| order.dispute.is_some() && self.can_audit(order);
        from_rank_zero(self.engine.world(), || Ok(self.setup.spool.claim_audit(is_turn)?.is_some()))
    }

    /// One turn. A computation that fails for a local reason gives no move.
    pub(super) fn take_turn(
        &mut self,
        order: &AuditOrder,
        transcript: &Transcript,
        report: Report<'_>,
    ) -> Result<(), Exit> {
        let (dispute, begun, spool) = (transcript.id, self.now, self.setup.spool);
        let (mut played, mut retry) = (None, LONG_RETRY);
        let genesis = self.engine.setup.genesis;
        let warn = |why: &str| {
            let (author, first) = (genesis.member_name(&order.span.author), order.span.first);
            tracing::warn!("cannot move in the dispute about {author} from round {first}: {why}");
        };
        let mut is_wanted = || is_pending(spool, order);
        let outcome = match self.setup.behavior.move_without_replay(transcript) {
            Some(outcome) => Ok(outcome),
            None => self.engine.play(order, transcript, &mut is_wanted),
        };
        match outcome {
            Ok(MoveOutcome::Played(action, proof)) => {
                let own = Move { dispute, after: transcript.hash(), action };
                from_rank_zero(self.engine.world(), || Ok(spool.write_move(&own, &proof)?))?;
                played = Some(own.action);
            }
            // The dispute has ended, or the turn stays pending for the next trainer.
            Ok(MoveOutcome::Interrupted(_)) => return self.observe(report),
            Ok(MoveOutcome::Withheld(why)) => {
                self.engine.outer.forget();
                warn(&why);
            }
            Err(error) => retry = retry_after(error, warn)?,
        }
        let observed = self.observe(report);
        // The member's clock is running, so there must be time for several attempts.
        let soon = Duration::from_secs(genesis.federation.audit_window_s) / MIN_ATTEMPTS;
        self.conclude(order, played.is_none().then_some(retry.min(soon)));
        report(&TrainingEvent::Moved { dispute, action: played, time: self.now - begun });
        observed
    }
}

const MIN_ATTEMPTS: u32 = 16;
