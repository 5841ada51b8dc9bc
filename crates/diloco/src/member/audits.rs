//! The audits and dispute turns that the node orders: claiming one, having the engine compute it
//! (`replay.rs`, `disputes.rs`), and handing the testimony or move to the node.

use std::time::Duration;

use neuroshard_base::error_chain;
use neuroshard_protocol::participant::AuditOrder;
use neuroshard_protocol::{Action, AuditFinding, Move, Testimony, Transcript};
use neuroshard_train::FaultKind;

use super::disputes::REPLAYS_DIFFER;
use super::trainer::{Exit, Report};
use super::{Error, MemberTrainer, MoveOutcome, ReplayOutcome, TrainingEvent, from_rank_zero};
use crate::spool::Spool;

impl MemberTrainer<'_> {
    /// Runs as many audits as are pending now, most urgent first, so that new ones cannot keep the
    /// member from training. Returns whether there was one. Collective.
    pub(super) fn run_audits(&mut self, report: Report<'_>) -> Result<bool, Exit> {
        let mut has_audited = false;
        for _ in 0..self.count_audits()? {
            // Rank 0 holds the audit's lock until the end of this pass.
            let mut claim = None;
            let order = from_rank_zero(self.engine.world(), || {
                claim = self.setup.spool.claim_audit(|order| self.can_audit(order))?;
                Ok(claim.as_ref().map(|claim| claim.order.clone()))
            })?;
            let Some(order) = order else { break };
            self.announce(false);
            self.observe(report)?;
            let first_free = self.order.as_ref().map(|order| order.open.max(self.not_before));
            self.run_order(&order, report)?;
            let rounds = self.order.as_ref().zip(first_free);
            self.is_rejoining |= rounds.is_some_and(|(order, first_free)| order.open > first_free);
            has_audited = true;
        }
        Ok(has_audited)
    }

    /// Works on a claimed order, from where an earlier job has left it.
    fn run_order(&mut self, order: &AuditOrder, report: Report<'_>) -> Result<(), Exit> {
        let dir = self.setup.spool.replay_dir(order);
        if let Some(step) = self.engine.open_store(dir, order, self.setup.checkpoint_period)? {
            report(&TrainingEvent::ReplayResumed(step));
        }
        let outcome = match &order.dispute {
            Some(transcript) => self.take_turn(order, transcript, report),
            None => self.audit(order, report),
        };
        if let Err(Exit::Failed(error)) = &outcome {
            self.discard_miscomputed(error);
        }
        outcome
    }

    /// Unlike a flip at rest, a miscomputation may have reached the checkpoint.
    pub(super) fn discard_miscomputed(&mut self, error: &Error) {
        if error.hardware_fault().is_some_and(|fault| fault.kind == FaultKind::Computation) {
            self.engine.discard_store();
        }
    }

    /// Whether there is an audit that no other process works on. Collective.
    pub(super) fn has_audits(&self) -> Result<bool, Error> {
        let claim = || Ok(self.setup.spool.claim_audit(|order| self.can_audit(order))?.is_some());
        from_rank_zero(self.engine.world(), claim)
    }

    fn count_audits(&self) -> Result<usize, Error> {
        from_rank_zero(self.engine.world(), || {
            let pending = self.setup.spool.pending_audits()?;
            Ok(pending.iter().filter(|order| self.can_audit(order)).count())
        })
    }

    fn can_audit(&self, order: &AuditOrder) -> bool {
        !is_postponed(&self.postponed, order, self.now)
    }

    /// Notes that an order is done, or that it has failed and when to `retry` it.
    fn conclude(&mut self, order: &AuditOrder, retry: Option<Duration>) {
        self.postponed.retain(|(_, until)| *until > self.now);
        match retry {
            Some(after) => self.postponed.push((order.clone(), self.now + after)),
            None => {
                self.busy_at = self.now;
                self.faults.note_success();
                self.engine.discard_store();
            }
        }
    }

    /// One audit. A replay that fails for a local reason gives no testimony.
    fn audit(&mut self, order: &AuditOrder, report: Report<'_>) -> Result<(), Exit> {
        let AuditOrder { span, end, .. } = order.clone();
        let begun = self.now;
        let mut testified = None;
        let mut retry = LONG_RETRY;
        let author = self.engine.setup.genesis.member_name(&span.author);
        let warn = |why: &str| {
            tracing::warn!("cannot audit {author} from round {}: {why}", span.first);
        };
        let spool = self.setup.spool;
        match self.confirmed_replay(order, &mut || is_pending(spool, order)) {
            Ok(Some(ReplayOutcome::Finished { finding, key })) => {
                let federation = self.engine.setup.genesis.hash();
                let peer = self.setup.peer;
                let testimony = Testimony::new(federation, peer, span, finding, &key);
                let write = || Ok(self.setup.spool.write_testimony(&testimony)?);
                from_rank_zero(self.engine.world(), write)?;
                testified = Some(testimony.finding);
            }
            // It was withdrawn, or it stays pending for the next trainer.
            Ok(Some(ReplayOutcome::Interrupted(_))) => return self.observe(report),
            Ok(Some(ReplayOutcome::WrongState { round })) => {
                self.engine.outer.forget();
                warn(&format!("its receipt for round {round} names another outer state"));
            }
            Ok(None) => return Err(self.differing_replays().into()),
            Err(error) => retry = retry_after(error, warn)?,
        }
        let observed = self.observe(report);
        self.conclude(order, testified.is_none().then_some(retry));
        report(&TrainingEvent::Audited { span, end, finding: testified, time: self.now - begun });
        observed
    }

    /// Replays a span, twice if that leads to a challenge: a false one is slashed, and a bit flip
    /// does not repeat. `None` if the two differ.
    pub(super) fn confirmed_replay(
        &mut self,
        order: &AuditOrder,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<Option<ReplayOutcome>, Error> {
        let (_, first) = self.engine.claim(order.span, order.span.first)?;
        if let Some(outcome) = self.setup.behavior.outcome_without_replay(&first) {
            return Ok(Some(outcome));
        }
        self.engine.check_memory(order.span, order.end)?;
        let finding = match self.engine.first_outcome() {
            Some(finding) => finding,
            None => match self.engine.replay(order, proceed)? {
                ReplayOutcome::Finished { finding, .. } if finding != AuditFinding::Correct => {
                    self.engine.begin_second_replay(&finding)?;
                    finding
                }
                outcome => return Ok(Some(outcome)),
            },
        };
        Ok(match self.engine.replay(order, proceed)? {
            ReplayOutcome::Finished { finding: again, .. } if again != finding => None,
            outcome => Some(outcome),
        })
    }

    /// Whether the member is a party to an open dispute. Collective.
    pub(super) fn has_disputes(&self) -> Result<bool, Error> {
        from_rank_zero(self.engine.world(), || Ok(self.setup.spool.has_disputes()?))
    }

    /// Whether the member is to move in a dispute on which no other process works. Collective.
    pub(super) fn has_turn(&self) -> Result<bool, Error> {
        let is_turn = |order: &AuditOrder| order.dispute.is_some() && self.can_audit(order);
        from_rank_zero(self.engine.world(), || Ok(self.setup.spool.claim_audit(is_turn)?.is_some()))
    }

    /// One turn. A computation that fails for a local reason gives no move.
    fn take_turn(
        &mut self,
        order: &AuditOrder,
        transcript: &Transcript,
        report: Report<'_>,
    ) -> Result<(), Exit> {
        let dispute = transcript.id;
        let begun = self.now;
        let spool = self.setup.spool;
        let mut played = None;
        let mut retry = LONG_RETRY;
        let genesis = self.engine.setup.genesis;
        let warn = |why: &str| {
            let author = genesis.member_name(&order.span.author);
            let first = order.span.first;
            tracing::warn!("cannot move in the dispute about {author} from round {first}: {why}");
        };
        match self.compute_move(order, transcript) {
            Ok(MoveOutcome::Played(action, proof)) => {
                let own = Move { dispute, after: transcript.hash(), action };
                from_rank_zero(self.engine.world(), || Ok(spool.write_move(&own, &proof)?))?;
                if own.action == Action::Concede && self.engine.world().rank() == 0 {
                    warn_of_concession(transcript);
                }
                played = Some(own.action);
            }
            // The dispute has ended, or the turn stays pending for the next trainer.
            Ok(MoveOutcome::Interrupted) => return self.observe(report),
            Ok(MoveOutcome::Withheld(why)) if why == REPLAYS_DIFFER => {
                return Err(self.differing_replays().into());
            }
            Ok(MoveOutcome::Withheld(why)) => {
                self.engine.discard_store();
                self.engine.unload();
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

    fn compute_move(
        &mut self,
        order: &AuditOrder,
        transcript: &Transcript,
    ) -> Result<MoveOutcome, Error> {
        if let Some(outcome) = self.setup.behavior.move_without_replay(transcript) {
            return Ok(outcome);
        }
        // An author has trained its span, so an estimate must not keep it from answering.
        if !transcript.is_authors_turn() {
            let end = order.span.first + transcript.rounds.len() as u64;
            self.engine.check_memory(order.span, end)?;
        }
        let spool = self.setup.spool;
        self.engine.play(order, transcript, self.setup.behavior, &mut || is_pending(spool, order))
    }
}

/// Tells the operator why the member gives up, and what to do about it.
fn warn_of_concession(transcript: &Transcript) {
    let first = transcript.id.span.first;
    let contradicted = if transcript.is_authors_turn() { "receipt" } else { "challenge" };
    tracing::warn!(
        "conceding the dispute about the span from round {first}: two replays contradict this \
         member's {contradicted}. Suspect a hardware fault, such as a memory error, and test the \
         machine that computed it before it trains again"
    );
}

/// Whether the node still waits for the result of an order, as far as the spool can be read.
fn is_pending(spool: &Spool, order: &AuditOrder) -> bool {
    spool.pending_audits().map_or(true, |all| all.iter().any(|it| is_same_task(it, order)))
}

/// Whether an order is among those that have failed here, and is not to be tried again yet.
pub(super) fn is_postponed(
    failed: &[(AuditOrder, Duration)],
    order: &AuditOrder,
    now: Duration,
) -> bool {
    failed.iter().any(|(it, until)| is_same_task(it, order) && *until > now)
}

/// Whether two orders have the same result. The snapshot that an order names may change.
fn is_same_task(one: &AuditOrder, other: &AuditOrder) -> bool {
    one.span == other.span && one.dispute == other.dispute
}

/// When to try a failed replay again, after a warning. Fails if the trainer cannot continue.
fn retry_after(error: Error, warn: impl Fn(&str)) -> Result<Duration, Error> {
    match error {
        Error::History { is_missing: true, cause, .. } => {
            warn(&cause.to_string());
            Ok(SHORT_RETRY)
        }
        Error::History { .. } | Error::Job(_) | Error::NoSuchSpan { .. } => {
            warn(&error_chain::one_line(&error));
            Ok(LONG_RETRY)
        }
        _ => Err(error),
    }
}

/// When to try an audit again whose history was incomplete.
const SHORT_RETRY: Duration = Duration::from_secs(30);
/// The same after any other failure.
const LONG_RETRY: Duration = Duration::from_secs(3600);
/// How often a failed move can be tried within the audit window.
const MIN_ATTEMPTS: u32 = 16;
