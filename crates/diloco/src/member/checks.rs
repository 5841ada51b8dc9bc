//! A host's check of a volunteer: an audit replay whose outcome goes only to the host's own node.
//!
//! The node decides what to check and when. The trainer only makes sure that every check ends, that
//! it yields to audits and moves, and that the node learns all the time that it took.

use std::time::{Duration, Instant};

use neuroshard_base::error_chain::one_line;
use neuroshard_protocol::AuditFinding;
use neuroshard_protocol::participant::{AuditOrder, CheckOutcome, CheckResult};

use super::audits::is_postponed;
use super::trainer::{Exit, Report};
use super::{Error, MemberTrainer, ReplayOutcome, TrainingEvent, from_rank_zero};
use crate::spool::CheckProgress;

/// What this process remembers of its checks; the same on all ranks.
#[derive(Debug, Default)]
pub(super) struct CheckTimes {
    /// No attempt begins before this, because the last one has failed.
    retry_at: Duration,
    /// Whether there has been an attempt since the last span of its own began.
    has_replayed: bool,
    /// The time for returning to its own work after checks. The next check accounts for it.
    reloading: Duration,
}

/// How an attempt has ended.
enum Attempt {
    Finished(CheckOutcome),
    /// It has yielded, or the trainer must stop.
    Interrupted,
    /// It has failed for this local reason.
    Failed(String),
    /// It has ended with an error that the trainer must handle.
    Aborted(Error),
}

impl CheckTimes {
    /// Notes that a span of its own has begun, after `loading` its state.
    pub fn note_span(&mut self, loading: Duration) {
        if std::mem::take(&mut self.has_replayed) {
            self.reloading += loading;
        }
    }
}

impl MemberTrainer<'_> {
    /// Whether to stay after the last round, for a check that the node has yet to order or for
    /// another attempt. A node that has stopped is not worth more than a short wait. Collective.
    pub(super) fn awaits_check(&self, finished_at: Duration) -> Result<bool, Error> {
        let since = finished_at.max(self.busy_at).max(self.checks.retry_at);
        let has_lots = || Ok(self.setup.spool.check_orders()?.has_lots);
        Ok(self.now < since + ORDER_TIMEOUT && from_rank_zero(self.engine.world(), has_lots)?)
    }

    /// Works on the ordered check, until it ends or an audit or a move is due. Returns whether
    /// there was one. Collective.
    pub(super) fn run_check(&mut self, report: Report<'_>) -> Result<bool, Exit> {
        if self.now < self.checks.retry_at {
            return Ok(false);
        }
        // Rank 0 holds the check's lock until this returns.
        let mut claim = None;
        let claimed = from_rank_zero(self.engine.world(), || {
            claim = self.setup.spool.claim_check()?;
            Ok(claim.as_ref().map(|claim| (claim.order.clone(), claim.progress.clone())))
        })?;
        let Some((order, mut progress)) = claimed else { return Ok(false) };
        self.announce(false);
        self.observe(report)?;
        progress.time += std::mem::take(&mut self.checks.reloading);
        let begun = Instant::now();
        let attempt = self.attempt_check(&order, &progress, begun, report);
        let has_failed = self.record_attempt(&attempt, &mut progress);
        // Not collective, because the other ranks may be gone.
        progress.time += begun.elapsed();
        let saved = claim.as_ref().map(|_| self.setup.spool.write_check_progress(&progress));
        if let Attempt::Aborted(error) = attempt {
            self.discard_miscomputed(&error);
            return Err(error.into());
        }
        from_rank_zero(self.engine.world(), || Ok(saved.transpose().map(drop)?))?;
        let observed = self.observe(report);
        self.checks.has_replayed = true;
        let CheckProgress { span, end, time, failures, outcome } = progress;
        if let Some(outcome) = outcome {
            self.busy_at = self.now;
            self.engine.discard_store();
            report(&TrainingEvent::Checked(CheckResult { span, end, outcome, time }));
        } else if has_failed {
            self.checks.retry_at = self.now + FIRST_RETRY * 4_u32.pow(failures - 1);
        }
        observed.map(|()| true)
    }

    /// Enters an attempt in the `progress`. Returns whether it has failed.
    fn record_attempt(&mut self, attempt: &Attempt, progress: &mut CheckProgress) -> bool {
        let why = match attempt {
            Attempt::Finished(outcome) => {
                self.faults.note_success();
                progress.outcome = Some(outcome.clone());
                return false;
            }
            Attempt::Failed(why) => why.clone(),
            // Hardware that cannot repeat a replay must not be asked until it does.
            Attempt::Aborted(error) if error.hardware_fault().is_some() => one_line(error),
            Attempt::Interrupted | Attempt::Aborted(_) => return false,
        };
        if self.engine.world().rank() == 0 {
            tracing::warn!("cannot check a volunteer's update: {why}");
        }
        progress.failures = progress.failures.saturating_add(1);
        // One check that never ended would stop all later ones, and the public codes' pay.
        if progress.failures >= MAX_FAILURES {
            progress.outcome = Some(CheckOutcome::Void(why));
        }
        true
    }

    /// Replays the span from where an earlier attempt has left it.
    fn attempt_check(
        &mut self,
        order: &AuditOrder,
        progress: &CheckProgress,
        begun: Instant,
        report: Report<'_>,
    ) -> Attempt {
        let spool = self.setup.spool;
        let postponed = self.postponed.clone();
        let now = self.now;
        let mut proceed = || {
            let audit = spool.claim_audit(|order| !is_postponed(&postponed, order, now));
            // So the time also counts if this process is killed.
            let time = progress.time + begun.elapsed();
            _ = spool.write_check_progress(&CheckProgress { time, ..progress.clone() });
            let is_ordered = |it: Option<AuditOrder>| it.is_some_and(|it| progress.belongs_to(&it));
            !matches!(audit, Ok(Some(_))) && spool.pending_check().map_or(true, is_ordered)
        };
        let opened =
            self.engine.open_store(spool.check_replay_dir(), order, self.setup.checkpoint_period);
        let outcome = opened.and_then(|step| {
            if let Some(step) = step {
                report(&TrainingEvent::ReplayResumed(step));
            }
            self.engine.save_when_cancelled();
            self.confirmed_replay(order, &mut proceed)
        });
        match outcome {
            Ok(Some(ReplayOutcome::Finished { finding, .. })) => Attempt::Finished(match finding {
                AuditFinding::Correct => CheckOutcome::Passed,
                AuditFinding::Differs { round, .. } => CheckOutcome::Failed { round },
            }),
            Ok(Some(ReplayOutcome::Interrupted(_))) => Attempt::Interrupted,
            // The ledger counts only updates that name the quorum's state.
            Ok(Some(ReplayOutcome::WrongState { round })) => {
                self.engine.outer.forget();
                Attempt::Failed(format!("this host has another outer state before round {round}"))
            }
            Ok(None) => Attempt::Aborted(self.differing_replays()),
            Err(error @ (Error::History { .. } | Error::Job(_) | Error::NoSuchSpan { .. })) => {
                Attempt::Failed(one_line(&error))
            }
            Err(error) => Attempt::Aborted(error),
        }
    }
}

/// A check is void after this many local failures.
const MAX_FAILURES: u32 = 3;
/// The pause after the first failure. Each further one is four times as long.
const FIRST_RETRY: Duration = Duration::from_secs(30);
/// How long a trainer waits for the next order after the last round.
const ORDER_TIMEOUT: Duration = Duration::from_secs(30);
