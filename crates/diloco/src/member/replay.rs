//! Audit replay: recomputes a span from the public history, and compares it with its receipts.

use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::Range;

use neuroshard_base::crypto::SigningKey;
use neuroshard_protocol::participant::{AuditOrder, WorkAssignment};
use neuroshard_protocol::{AuditFinding, SpanId, UpdateReceipt, WorkResult};
use neuroshard_train::StopReasons;

use super::engine::{Advance, RoundRun};
use super::resume::TraceProgress;
use super::{Error, Honest, JobSpec, SpanEngine, from_rank_zero};

/// How a replay has ended.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "there is one per replay")]
pub enum ReplayOutcome {
    /// The replay reached a finding.
    Finished {
        /// What to testify.
        finding: AuditFinding,
        /// The execution key at which the replay ended.
        key: SigningKey,
    },
    /// A receipt names an outer state other than the one that follows from the history. A quorum
    /// has agreed on that state, so unless f = 0 the fault is local, and there is no testimony.
    WrongState {
        /// The receipt's round.
        round: u64,
    },
    /// The replay was stopped by these requests or, if there are none, cancelled by the caller.
    Interrupted(StopReasons),
}

impl SpanEngine<'_> {
    /// Replays a span up to the first round that differs from its receipt. `proceed` runs on
    /// rank 0 before each round, and cancels the replay by returning `false`. Collective.
    ///
    /// # Errors
    /// If the replay fails for a local reason, which says nothing about the span.
    pub fn replay(
        &mut self,
        order: &AuditOrder,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<ReplayOutcome, Error> {
        let span = order.span;
        if order.end <= span.first || order.snapshot > span.first {
            return Err(Error::NoSuchSpan { span, round: span.first });
        }
        let (first, _) = self.claim(span, span.first)?;
        let mut resumed = self.resume(span, &first.plan)?;
        let start = resumed.as_ref().map_or(span.first, |position| position.round);
        let mut previous = None;
        let mut finding = AuditFinding::Correct;
        for round in start..self.trained_rounds(span, order.end)?.end {
            let is_cancelled = !from_rank_zero(self.world(), || Ok(proceed()))?;
            if is_cancelled && !self.saves_when_cancelled() {
                return Ok(ReplayOutcome::Interrupted(StopReasons::NONE));
            }
            let (work, receipt) = self.claim(span, round)?;
            if previous.replace(work.plan.clone()).is_some_and(|it| !work.plan.continues(&it)) {
                return Err(Error::NoSuchSpan { span, round });
            }
            let state = if is_cancelled { None } else { self.reach(round, order.snapshot)? };
            let Some(state) = state else {
                if round > start {
                    let run = self.begin_round(work, receipt.batches);
                    self.save_replay(&run, &TraceProgress::default())?;
                }
                return Ok(ReplayOutcome::Interrupted(self.stop_request().gather(self.world())?));
            };
            if state != receipt.outer_state {
                self.verify()?;
                return Ok(ReplayOutcome::WrongState { round });
            }
            if round == span.first && resumed.is_none() {
                self.begin_span(span, work.plan.first_step)?;
            }
            let mut run = self.begin_round(work, receipt.batches);
            if let Some(position) = resumed.take() {
                position.restore(&mut run);
            }
            match self.replay_round(run, &receipt.result)? {
                Continue(None) => {}
                Continue(Some(result)) => {
                    finding = AuditFinding::Differs { round: receipt.round, result };
                    break;
                }
                Break(stop) => return Ok(ReplayOutcome::Interrupted(stop)),
            }
        }
        Ok(ReplayOutcome::Finished { finding, key: self.cluster().execution_key() })
    }

    /// Computes the rest of a round, and returns its result if that differs from the `claim`.
    /// Breaks with the stop requests after saving. Collective.
    fn replay_round(
        &mut self,
        mut run: RoundRun,
        claim: &WorkResult,
    ) -> Result<ControlFlow<StopReasons, Option<WorkResult>>, Error> {
        let trace = TraceProgress::default();
        loop {
            match self.advance(&mut run, &Honest)? {
                Advance::Stepped => match self.save_if_due(&run, &trace)? {
                    StopReasons::NONE => {}
                    stop => return Ok(Break(stop)),
                },
                Advance::Interrupted(stop) => {
                    self.save_replay(&run, &trace)?;
                    return Ok(Break(stop));
                }
                Advance::NeedsOuterStep => unreachable!("a replay reaches the round first"),
                Advance::Done(result, _) if result == *claim => return Ok(Continue(None)),
                Advance::Done(result, _) | Advance::Diverged(result, _) => {
                    return Ok(Continue(Some(result)));
                }
            }
        }
    }

    /// Fails if the ranks lack the memory to replay a span up to the round `end`. Running out of it
    /// during a step would end the trainer. Collective.
    pub(super) fn check_memory(&self, span: SpanId, end: u64) -> Result<(), Error> {
        for round in self.trained_rounds(span, end)? {
            let (work, receipt) = self.claim(span, round)?;
            let spec = JobSpec::public(work.plan.size);
            self.setup.jobs.check_memory(spec, receipt.batches).map_err(Error::Job)?;
        }
        Ok(())
    }

    /// The rounds for which a span that has counted up to `end` was computed. A late update is a
    /// span of one round that counts in the next. Collective.
    fn trained_rounds(&self, span: SpanId, end: u64) -> Result<Range<u64>, Error> {
        let is_late = self.read_history(span.first, |history| {
            Ok(history.require_closed(span.first)?.update_for(&span.author, span.first).is_none())
        })?;
        Ok(span.first..if is_late { span.first + 1 } else { end })
    }

    /// What a public span's author was assigned in a round, and what it has claimed. Collective.
    pub(super) fn claim(
        &self,
        span: SpanId,
        round: u64,
    ) -> Result<(WorkAssignment, UpdateReceipt), Error> {
        let claim = self.read_history(round, |history| {
            let closed = history.require_closed(round)?;
            let update = history.counted_update(&span.author, round)?;
            let work = |data| WorkAssignment { plan: closed.plan.clone(), data };
            Ok(update.map(|update| (work(update.data), update.receipt)))
        })?;
        let belongs = |(work, receipt): &(WorkAssignment, UpdateReceipt)| {
            receipt.span_start == span.first
                && receipt.result.execution_key.is_some()
                && work.plan.is_plausible()
        };
        claim.filter(belongs).ok_or(Error::NoSuchSpan { span, round })
    }
}
