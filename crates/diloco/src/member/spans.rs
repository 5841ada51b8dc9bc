//! The member's own spans: when one begins, how its updates are published, and when it ends.

use std::cmp::Ordering;
use std::time::Duration;

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_protocol::participant::WorkAssignment;
use neuroshard_protocol::{Grant, SpanId, UpdateReceipt, WorkResult};

use super::engine::{Advance, RoundRun};
use super::trainer::{Exit, Outstanding, Report};
use super::{
    Error, JobSpec, MemberTrainer, OutgoingUpdate, RoundReport, TrainingEvent, from_rank_zero,
};
use crate::spool::{IncidentKind, UpdateWork};

impl MemberTrainer<'_> {
    /// Trains a span from the open round. Returns `false` if none can begin now. Collective.
    pub(super) fn train_span(&mut self, report: Report<'_>) -> Result<bool, Exit> {
        let Some(mut work) = self.begin_span(report)? else { return Ok(false) };
        let end = work.plan.round + self.engine.setup.genesis.span_rounds();
        while self.train_round(&work, report)? {
            // A dispute has many turns and pins the history, so none waits for a whole span.
            if self.has_turn()? {
                break;
            }
            let next = work.plan.round + 1;
            match self.assignment(next).filter(|it| next < end && it.plan.continues(&work.plan)) {
                Some(following) if self.has_budget(following) => work = following.clone(),
                _ => break,
            }
        }
        self.finish_writing()?;
        Ok(true)
    }

    /// The member's work in a round, according to the newest order.
    fn assignment(&self, round: u64) -> Option<&WorkAssignment> {
        let work = self.order.as_ref()?.assignments.get(&round)?;
        (work.plan.round == round && work.plan.is_plausible()).then_some(work)
    }

    fn has_differential_privacy(&self) -> bool {
        self.setup.is_private && self.engine.setup.genesis.privacy.is_on()
    }

    /// A privacy budget covers a fixed number of inner steps, despite amendments.
    fn has_budget(&self, WorkAssignment { plan, .. }: &WorkAssignment) -> bool {
        let left = self.engine.setup.genesis.privacy_steps().left();
        !self.has_differential_privacy() || plan.first_step + plan.steps <= left
    }

    /// Restarts from the outer state before the open round, if there is work in that.
    fn begin_span(&mut self, report: Report<'_>) -> Result<Option<WorkAssignment>, Exit> {
        let Some(order) = self.order.clone().filter(|_| self.is_order_current) else {
            return Ok(None);
        };
        // This may free the round of the outstanding update for a replacement.
        self.reload_if_contradicted(report)?;
        if let Some(reason) = order.span_refusal {
            self.announce(false);
            if self.refusals.insert(reason.clone()) {
                report(&TrainingEvent::SpanRefused(reason));
            }
            return Ok(None);
        }
        // The ledger may have a final receipt that a killed trainer has left.
        let is_free = order.open >= self.not_before && order.published.is_none();
        let Some(work) = self.assignment(order.open).filter(|_| is_free).cloned() else {
            return Ok(None);
        };
        let spec = self.own_job(order.grant, work.plan.size)?;
        if !self.has_budget(&work) {
            self.announce(false);
            self.not_before = u64::MAX;
            report(&TrainingEvent::BudgetSpent);
            return Ok(None);
        }
        let begun = self.now;
        if self.try_reach(order.open, order.snapshot)?.is_none()
            || self.reload_if_contradicted(report)?
        {
            return Ok(None);
        }
        match self.engine.prepare(spec, &work.plan) {
            Err(Error::History { is_missing: true, cause, .. }) => {
                self.await_dataset(&cause.to_string());
                return Ok(None);
            }
            prepared => prepared?,
        }
        self.note_job(spec, &work, report);
        let span = SpanId { first: order.open, author: self.setup.peer };
        self.engine.begin_span(span, work.plan.first_step)?;
        self.observe(report)?;
        self.announce_span();
        self.refusals.clear();
        self.busy_at = self.now;
        let step = work.plan.first_step;
        let loading = self.now - begun;
        self.checks.note_span(loading);
        report(&TrainingEvent::SpanStarted {
            member: span.author,
            round: order.open,
            step,
            loading,
        });
        if self.is_evaluation_due() {
            self.evaluate(order.open, report)?;
        }
        Ok(Some(work))
    }

    /// After a long audit the others are amid a round, and would all wait for most of another. So
    /// they are not asked to: the update counts late, or the next span begins in step with them.
    fn announce_span(&mut self) {
        self.announce(!self.is_rejoining);
        self.is_rejoining = false;
    }

    /// The job that `grant` asks for at a model size. Fails if this process cannot train it.
    fn own_job(&self, grant: Grant, size: u8) -> Result<JobSpec, Error> {
        match (grant.is_private, self.setup.is_private) {
            (true, false) => Err(Error::BecamePrivate),
            (false, true) => Err(Error::BecamePublic),
            _ => Ok(JobSpec { size, is_private: grant.is_private }),
        }
    }

    /// Records the prepared job. The speed of another one says nothing about it.
    fn note_job(&mut self, spec: JobSpec, work: &WorkAssignment, report: Report<'_>) {
        let before = self.last_job.replace((spec, work.plan.clone())).map(|(spec, _)| spec);
        if before != Some(spec) {
            let max_batches = self.setup.max_batches.get(usize::from(spec.size));
            self.choice.reset(max_batches.copied().unwrap_or(1));
        }
        let parameters = self.engine.cluster().inner().plan().dims.trainable_parameters();
        match before.map(|before| spec.size.cmp(&before.size)) {
            Some(Ordering::Greater) => report(&TrainingEvent::Grown { parameters }),
            Some(Ordering::Less) => report(&TrainingEvent::Shrunk { parameters }),
            _ => {}
        }
    }

    /// Lets the others continue without this member, and logs the reason once a minute.
    fn await_dataset(&mut self, cause: &str) {
        self.announce(false);
        if self.now >= self.next_notice && self.engine.world().rank() == 0 {
            self.next_notice = self.now + Duration::from_secs(60);
            tracing::warn!("waiting for a dataset of the mixture: {cause}");
        }
    }

    /// Reloads the outer state before the open round if other members support another one. Returns
    /// `true` if that did not confirm it, which ends the span and frees the round for a new update.
    /// Collective.
    ///
    /// With f = 0 the others may be the ones that are wrong. So this happens once per round, and a
    /// confirmed state costs neither the span nor the member's place in the round.
    fn reload_if_contradicted(&mut self, report: Report<'_>) -> Result<bool, Error> {
        let Some(order) = &self.order else { return Ok(false) };
        let open = order.open;
        let snapshot = order.snapshot;
        // An audit may have moved the engine's state since the update was published.
        let published = self.outstanding.as_ref().filter(|own| own.receipt.round == open);
        let published = published.map(|own| own.receipt.outer_state);
        let Some(own) = published.or(self.engine.outer.hash_before(open)) else { return Ok(false) };
        let is_contradicted = order.supported_states.iter().any(|state| *state != own);
        // If the node's snapshot is wrong too, only a newer one can help.
        if !is_contradicted || self.reloaded == Some((open, snapshot)) {
            return Ok(false);
        }
        // Reloading would hide a flip that has already reached the local weights.
        self.engine.verify()?;
        self.reloaded = Some((open, snapshot));
        report(&TrainingEvent::Reloading(open));
        self.engine.outer.forget();
        if self.try_reach(open, snapshot)? == Some(own) {
            return Ok(false);
        }
        if published.is_some() {
            self.outstanding = None;
            self.not_before = open;
        }
        Ok(true)
    }

    /// The hash of the state before `round`, or `None` while the node lacks a file for it.
    pub(super) fn try_reach(&mut self, round: u64, snapshot: u64) -> Result<Option<Hash>, Error> {
        match self.engine.reach(round, snapshot) {
            Err(Error::History { is_missing: true, .. }) => Ok(None),
            reached => reached,
        }
    }

    /// Trains a round and publishes its update. Returns `false` if that ends the span.
    fn train_round(&mut self, work: &WorkAssignment, report: Report<'_>) -> Result<bool, Exit> {
        let round = work.plan.round;
        let batches = self.choice.batches(work.data.batches);
        let mut run = self.engine.begin_round(work.clone(), batches);
        let mut busy = Duration::ZERO;
        let update = loop {
            if !self.is_worth_finishing(&run) || self.reload_if_contradicted(report)? {
                break None;
            }
            if let Some(order) = self.order.as_ref().filter(|_| self.outstanding.is_none()) {
                self.engine.outer.prefetch(round, order.snapshot);
            }
            let begun = self.now;
            let advance = self.engine.advance(&mut run, self.setup.behavior)?;
            self.observe(report)?;
            if !matches!(advance, Advance::NeedsOuterStep) {
                busy += self.now - begun;
                self.training += self.now - begun;
                self.busy_at = self.now;
            }
            match advance {
                // `observe` has acted on the stop requests.
                Advance::Stepped | Advance::Interrupted(_) => {}
                Advance::NeedsOuterStep if self.await_outer_step(work, report)? => {}
                Advance::NeedsOuterStep => break None,
                Advance::Done(result, bytes) => {
                    self.faults.note_success();
                    break Some((result, bytes));
                }
                Advance::Diverged(_, error) => {
                    let text = format!("a loss, gradient or update of round {round} is not finite");
                    self.report_incident(IncidentKind::NonFinite, text);
                    // Or the status would keep a held-out loss from before the divergence.
                    self.evaluate_final_weights(report)?;
                    return Err(Error::from(error).into());
                }
            }
        };
        self.choice.add(busy, run.losses.len() as u64, batches);
        match update.filter(|_| self.is_worth_finishing(&run)) {
            Some((result, bytes)) => Ok(self.publish(&run, result, bytes, busy, report)?),
            None => {
                if !run.losses.is_empty() {
                    report(&TrainingEvent::Abandoned(round));
                }
                Ok(false)
            }
        }
    }

    /// Whether a round's update can count, as timely or as late. With less than half of its steps
    /// done at the close, it would also miss the next round. Two late updates in a row would keep a
    /// fast trainer out of phase, whereas a restart at the close makes it timely.
    fn is_worth_finishing(&self, run: &RoundRun) -> bool {
        let plan = &run.work.plan;
        let may_be_late = self.order.as_ref().is_some_and(|order| {
            order.open == plan.round + 1 && order.accepts_late && order.span_refusal.is_none()
        });
        !self.is_in_vain(&run.work)
            || (may_be_late
                && plan.round == self.engine.cluster().span().first
                && 2 * run.losses.len() as u64 >= plan.steps
                && self.late.is_none_or(|late| late + 1 < plan.round))
    }

    /// Whether the ledger can no longer accept a timely update for `work` in the current span.
    fn is_in_vain(&self, work: &WorkAssignment) -> bool {
        let (round, Some(order)) = (work.plan.round, &self.order) else { return true };
        let is_linked = round == self.engine.cluster().span().first
            || self.outstanding.is_some()
            || self.accepted == Some(round - 1);
        let is_taken = order.open == round && order.published.is_some();
        // The order has no assignment for a round that is closed.
        !is_linked || self.assignment(round) != Some(work) || is_taken
    }

    /// Waits for the round before `work` to close, and takes its outer step. Returns `false` if
    /// the span ends instead.
    fn await_outer_step(
        &mut self,
        work: &WorkAssignment,
        report: Report<'_>,
    ) -> Result<bool, Exit> {
        while !self.is_in_vain(work) && !self.reload_if_contradicted(report)? {
            if self.outstanding.is_none() {
                let snapshot = self.order.as_ref().map_or(0, |order| order.snapshot);
                let begun = self.now;
                if self.try_reach(work.plan.round, snapshot)?.is_some() {
                    self.observe(report)?;
                    self.waited += self.now - begun;
                    return Ok(true);
                }
            }
            if self.is_span_refused() {
                return Ok(false);
            }
            // An audit needs the span's memory, so it has to wait until the span seems lost anyway.
            let limit = self.patience().min(self.setup.idle.unwrap_or(Duration::MAX));
            if self.now - self.busy_at >= limit && self.has_audits()? {
                return Ok(false);
            }
            self.pause(self.setup.idle, report)?;
            self.observe(report)?;
        }
        Ok(false)
    }

    /// Whether the ledger refuses the first receipt of the current span, because a move has become
    /// due since the span began. Waiting would delay that move, and the round with it.
    fn is_span_refused(&self) -> bool {
        self.order.as_ref().is_some_and(|order| {
            order.open == self.engine.cluster().span().first
                && order.published.is_none()
                && order.span_refusal.is_some()
        })
    }

    /// Hands the node an update and its receipt. Returns `false` if it was withheld or is late.
    fn publish(
        &mut self,
        run: &RoundRun,
        result: WorkResult,
        bytes: Vec<u8>,
        busy: Duration,
        report: Report<'_>,
    ) -> Result<bool, Error> {
        let plan = &run.work.plan;
        let batches = run.batches;
        let round = plan.round;
        let Some(outer_state) = self.engine.outer.hash_before(round) else {
            unreachable!("an update follows the previous outer step")
        };
        let receipt = UpdateReceipt {
            round,
            span_start: self.engine.cluster().span().first,
            outer_state,
            batches,
            requested_batches: self.choice.requested(batches),
            largest_size: (self.setup.max_batches.len().saturating_sub(1) as u8).max(plan.size),
            result,
        };
        // Encoding the update and merging the outer step also count as waiting.
        let computed = from_rank_zero(self.engine.world(), || Ok(run.step_time))?;
        let waited = std::mem::take(&mut self.waited) + busy.saturating_sub(computed);
        let work = UpdateWork {
            computed_ms: computed.as_millis() as u64,
            waited_ms: waited.as_millis() as u64,
        };
        let world = self.engine.setup.world.clone();
        let receipt = from_rank_zero(world.as_ref(), || self.release(receipt, work, bytes))?;
        self.not_before = round + 1;
        let Some(receipt) = receipt else {
            self.announce(false);
            report(&TrainingEvent::LeftOut(round));
            return Ok(false);
        };
        self.announce(true);
        if self.is_in_vain(&run.work) {
            self.finish_writing()?;
            self.late = Some(round);
            report(&TrainingEvent::Late(round));
            return Ok(false);
        }
        let step = plan.first_step + plan.steps;
        let loss = receipt.result.mean_loss();
        let report =
            RoundReport { round, step, loss, batches, computed, waited, is_accepted: false };
        self.outstanding = Some(Outstanding { receipt, report });
        Ok(true)
    }

    /// Starts to write an update, on rank 0. Returns its receipt, unless it was withheld.
    fn release(
        &mut self,
        receipt: UpdateReceipt,
        work: UpdateWork,
        bytes: Vec<u8>,
    ) -> Result<Option<UpdateReceipt>, Error> {
        let cluster = self.engine.cluster();
        let weights = &self.engine.outer.slice().weights;
        let mut update = OutgoingUpdate { cluster, weights, receipt, bytes: Some(bytes) };
        self.setup.behavior.before_publish(&mut update)?;
        let OutgoingUpdate { receipt, bytes: Some(sent), .. } = update else { return Ok(None) };
        if self.has_differential_privacy() {
            // The span determines the optimizer state that later updates will reveal.
            let mut name = Hasher::new(Domain::OuterState);
            name.update(&receipt.span_start.to_le_bytes());
            name.update(receipt.result.update.hash.as_bytes());
            let Some(record) = self.setup.begun_rounds else { return Ok(None) };
            if !record.release(receipt.round, name.finish())? {
                return Ok(None);
            }
        }
        self.writer.start(self.setup.spool.clone(), receipt.clone(), work, sent)?;
        Ok(Some(receipt))
    }
}
