//! The main loop of a member's trainer, and its view of the node.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::participant::{AuditOrder, TrainingOrder};
use neuroshard_protocol::{RoundPlan, UpdateReceipt};
use neuroshard_train::StopReasons;
use serde::{Deserialize, Serialize};

use super::batch_choice::BatchChoice;
use super::checks::CheckTimes;
use super::faults::FaultHistory;
use super::update_writer::UpdateWriter;
use super::{
    BegunRounds, Behavior, Error, JobSpec, MemberEnding, RoundReport, SpanEngine, TrainingEvent,
    from_rank_zero,
};
use crate::spool::{Heartbeat, Spool};

/// The inputs of a [`MemberTrainer`].
pub struct MemberSetup<'a> {
    /// The connection to the member's node. A trainer's caller holds its lock.
    pub spool: &'a Spool,
    pub peer: PeerId,
    /// Whether it trains on private text.
    pub is_private: bool,
    /// What this process does for it.
    pub role: TrainerRole,
    /// For each model size for which the ranks have memory, the most batches per inner step that
    /// the memory allows. The member's grant limits them further.
    pub max_batches: &'a [u16],
    /// How long to wait with nothing to do before ending; `None` for no limit.
    pub idle: Option<Duration>,
    /// The longest time between two checkpoints of a replay; `None`: only when it is stopped.
    pub checkpoint_period: Option<Duration>,
    /// Whether a hardware fault should end the trainer, so that its machine is replaced.
    pub can_replace_machines: bool,
    /// The updates that a private member has released. Without it, such a member releases none.
    pub begun_rounds: Option<&'a BegunRounds>,
    /// [`Honest`](super::Honest), unless the member is testing a federation.
    pub behavior: &'a dyn Behavior,
}

/// What a process does for its member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrainerRole {
    /// It trains, and audits and checks between spans and while it waits.
    Trainer,
    /// It runs the pending audits, moves and check, and ends. It may run beside the trainer.
    Auditor,
}

/// Trains spans, publishes their updates, and audits other members. Killing it loses only the round
/// that it is working on, or a replay since its last checkpoint.
///
/// All ranks go through the same states, because every input comes from rank 0, even the time.
pub struct MemberTrainer<'a> {
    pub(super) setup: MemberSetup<'a>,
    pub(super) engine: SpanEngine<'a>,
    /// Dropped before `heartbeat`, so that the node sees the last update before the exit.
    pub(super) writer: UpdateWriter,
    /// On rank 0 of a trainer.
    heartbeat: Option<Heartbeat>,
    started: Instant,
    /// Rank 0's clock at the last [`Self::observe`].
    pub(super) now: Duration,
    /// Whether rank 0 then wanted to place the layers anew.
    wants_replacement: bool,
    /// When it last trained or audited.
    pub(super) busy_at: Duration,
    /// The node's newest order, and whether that still stands.
    pub(super) order: Option<TrainingOrder>,
    pub(super) is_order_current: bool,
    /// The published update whose round has not been seen to close.
    pub(super) outstanding: Option<Outstanding>,
    /// The last round that has accepted this process's update.
    pub(super) accepted: Option<u64>,
    /// The last round for which it has published a late update.
    pub(super) late: Option<u64>,
    /// The first round for which it may still publish.
    pub(super) not_before: u64,
    /// Whether the others have closed a round without it during its last audits.
    pub(super) is_rejoining: bool,
    /// The time spent waiting since the last update.
    pub(super) waited: Duration,
    /// The time spent on its own spans so far.
    pub(super) training: Duration,
    /// The time spent on held-out losses and samples so far.
    pub(super) evaluating: Duration,
    /// The part of it that was spent on samples.
    pub(super) sampling: Duration,
    /// When it last reported that it waits.
    reported_at: Duration,
    pub(super) choice: BatchChoice,
    /// The job and the plan with which the last span began.
    pub(super) last_job: Option<(JobSpec, RoundPlan)>,
    /// The ledger's reasons for refusing a span that were reported since the last one began.
    pub(super) refusals: BTreeSet<String>,
    /// The round and the snapshot of the last reload, which is not worth repeating.
    pub(super) reloaded: Option<(u64, u64)>,
    /// When the next message about a missing dataset may be logged.
    pub(super) next_notice: Duration,
    /// The audits that have failed here, and when to try them again.
    pub(super) postponed: Vec<(AuditOrder, Duration)>,
    pub(super) checks: CheckTimes,
    pub(super) faults: FaultHistory,
}

pub(super) struct Outstanding {
    pub receipt: UpdateReceipt,
    pub report: RoundReport,
}

/// Why the main loop unwinds.
pub(super) enum Exit {
    Ended(MemberEnding),
    Failed(Error),
}

pub(super) type Report<'r> = &'r mut dyn FnMut(&TrainingEvent);

/// What rank 0 sees in the spool.
#[derive(Serialize, Deserialize)]
struct Observation {
    now: Duration,
    has_membership_ended: bool,
    wants_replacement: bool,
    order: Option<TrainingOrder>,
    /// Whether the outstanding update was accepted, once its round has closed.
    is_accepted: Option<bool>,
}

impl From<Error> for Exit {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl<'a> MemberTrainer<'a> {
    pub fn new(engine: SpanEngine<'a>, setup: MemberSetup<'a>) -> Self {
        let genesis = engine.setup.genesis;
        let round_s = genesis.federation.round_s.unwrap_or(0);
        Self {
            heartbeat: None,
            writer: UpdateWriter::default(),
            started: Instant::now(),
            now: Duration::ZERO,
            wants_replacement: false,
            busy_at: Duration::ZERO,
            order: None,
            is_order_current: false,
            outstanding: None,
            accepted: None,
            late: None,
            not_before: 0,
            is_rejoining: false,
            waited: Duration::ZERO,
            training: Duration::ZERO,
            evaluating: Duration::ZERO,
            sampling: Duration::ZERO,
            reported_at: Duration::ZERO,
            choice: BatchChoice::new(round_s, genesis.outer.inner_steps),
            last_job: None,
            refusals: BTreeSet::new(),
            reloaded: None,
            next_notice: Duration::ZERO,
            postponed: Vec::new(),
            checks: CheckTimes::default(),
            faults: FaultHistory::default(),
            setup,
            engine,
        }
    }

    /// Works until one of the reasons in [`MemberEnding`] applies. Collective.
    pub fn run(mut self, report: &mut dyn FnMut(&TrainingEvent)) -> Result<MemberEnding, Error> {
        let ending = loop {
            let worked = match self.setup.role {
                TrainerRole::Trainer => self.train(report),
                TrainerRole::Auditor => self.audit_all(report),
            };
            match worked {
                Ok(()) => break MemberEnding::Finished,
                Err(Exit::Ended(ending)) => break ending,
                Err(Exit::Failed(error)) => self.recover(error, report)?,
            }
        };
        self.finish_writing()?;
        let published = self.outstanding.map(|own| own.receipt.round);
        report(&TrainingEvent::Ended { training: self.training, published });
        Ok(ending)
    }

    fn audit_all(&mut self, report: Report<'_>) -> Result<(), Exit> {
        loop {
            if self.run_audits(report)? || self.run_check(report)? {
                continue;
            }
            self.observe(report)?;
            self.yield_to_replacement()?;
            let is_finished = self.order.as_ref().is_some_and(|order| order.is_finished);
            if !(self.has_disputes()? || is_finished && self.awaits_check(Duration::ZERO)?) {
                return Ok(());
            }
            self.pause(Some(AUDITOR_IDLE), report)?;
        }
    }

    /// Each pass of the loop is between two spans.
    fn train(&mut self, report: Report<'_>) -> Result<(), Exit> {
        from_rank_zero(self.engine.world(), || {
            if self.heartbeat.is_none() {
                self.heartbeat = Some(self.setup.spool.start_heartbeat()?);
            }
            Ok(())
        })?;
        let draw_window = Duration::from_secs(self.engine.setup.genesis.federation.draw_window_s);
        let mut finished_at = None;
        let mut is_evaluated = false;
        loop {
            self.run_audits(report)?;
            // A check that has yielded goes on after the next span, so it cannot stop the training.
            if self.run_check(report)? {
                self.run_audits(report)?;
            }
            self.observe(report)?;
            self.yield_to_replacement()?;
            if self.order.as_ref().is_some_and(|order| order.is_finished) {
                // The node draws the last spans only after the run has finished.
                let since = self.busy_at.max(*finished_at.get_or_insert(self.now));
                is_evaluated = is_evaluated
                    || self.evaluate_final_weights(report)?
                    || self.now >= since + self.patience();
                let may_end = is_evaluated && self.now >= since + LAST_DRAWS.min(draw_window);
                if self.has_disputes()? {
                    self.pause(self.setup.idle, report)?;
                } else if may_end && !self.has_audits()? && !self.awaits_check(since)? {
                    return Ok(());
                } else {
                    thread::sleep(POLL_PERIOD);
                }
            } else if !self.train_span(report)? {
                self.pause(self.setup.idle, report)?;
            }
        }
    }

    /// Waits until the node can see the last update. Collective.
    pub(super) fn finish_writing(&mut self) -> Result<(), Error> {
        from_rank_zero(self.engine.world(), || Ok(self.writer.wait()?))
    }

    /// Unwinds if a pool wants to form anew.
    fn yield_to_replacement(&self) -> Result<(), Exit> {
        if self.wants_replacement {
            return Err(Exit::Ended(MemberEnding::Stopped(StopReasons::REPLACEMENT)));
        }
        Ok(())
    }

    /// Tells the other members whether to wait for this one's updates.
    pub(super) fn announce(&self, is_training: bool) {
        if let Some(heartbeat) = &self.heartbeat {
            heartbeat.set_training(is_training);
        }
    }

    /// Reads the clock and the spool, settles the outstanding update, and unwinds if the trainer
    /// must end. Collective.
    pub(super) fn observe(&mut self, report: Report<'_>) -> Result<(), Exit> {
        let world = &*self.engine.setup.world.clone();
        let seen = from_rank_zero(world, || {
            self.writer.check()?;
            self.look()
        })?;
        let stop = self.engine.stop_request().gather(world).map_err(Error::from)?;
        self.now = seen.now;
        self.is_order_current = seen.order.is_some();
        self.wants_replacement = seen.wants_replacement;
        self.order = seen.order.or(self.order.take());
        if let Some(is_accepted) = seen.is_accepted
            && let Some(Outstanding { report: published, .. }) = self.outstanding.take()
        {
            self.accepted = is_accepted.then_some(published.round);
            report(&TrainingEvent::Round(RoundReport {
                waited: self.waited,
                is_accepted,
                ..published
            }));
        }
        if seen.has_membership_ended {
            return Err(Exit::Ended(MemberEnding::NoMember));
        }
        if stop.is_empty() { Ok(()) } else { Err(Exit::Ended(MemberEnding::Stopped(stop))) }
    }

    fn look(&self) -> Result<Observation, Error> {
        let spool = self.setup.spool;
        let order = spool.training_order()?;
        let is_accepted = self.outstanding.as_ref().zip(order.as_ref()).and_then(|(own, order)| {
            let Outstanding { receipt, .. } = own;
            if order.open <= receipt.round {
                return None;
            }
            // A damaged record fails the outer step, which reports it.
            let Ok(Some(closed)) = spool.history().closed(receipt.round) else {
                return (order.snapshot > receipt.round).then_some(false);
            };
            Some(closed.update_from(&self.setup.peer).is_some_and(|it| it.receipt == *receipt))
        });
        let now = self.started.elapsed();
        let has_membership_ended = spool.has_membership_ended();
        let wants_replacement = !self.engine.setup.stop.replacement().is_empty();
        Ok(Observation { now, has_membership_ended, wants_replacement, order, is_accepted })
    }

    /// How long a span is worth keeping while its round does not close.
    pub(super) fn patience(&self) -> Duration {
        let computed = self.outstanding.as_ref().map_or(Duration::ZERO, |own| own.report.computed);
        (computed * PATIENCE_ROUNDS).max(MIN_PATIENCE)
    }

    /// Sleeps briefly, or unwinds if the trainer has been idle for the `limit`.
    pub(super) fn pause(
        &mut self,
        limit: Option<Duration>,
        report: Report<'_>,
    ) -> Result<(), Exit> {
        let idle = self.now.saturating_sub(self.busy_at);
        if limit.is_some_and(|limit| idle >= limit) {
            return Err(Exit::Ended(MemberEnding::Idle));
        }
        let reported = self.reported_at.saturating_sub(self.busy_at);
        if idle >= (reported * 3).max(self.patience() / 2) {
            self.reported_at = self.now;
            report(&TrainingEvent::Waiting(idle));
        }
        // Backs off, which adds at most 5% to a wait.
        let begun = Instant::now();
        thread::sleep((idle / 20).clamp(POLL_PERIOD, MAX_POLL_PERIOD));
        self.waited += begun.elapsed();
        Ok(())
    }
}

const POLL_PERIOD: Duration = Duration::from_millis(10);
const MAX_POLL_PERIOD: Duration = Duration::from_millis(500);
/// How long a trainer stays for audits after the end of the run, or after its last audit.
const LAST_DRAWS: Duration = Duration::from_secs(5);
/// How long an auditor job waits for the other party of a dispute. Its scheduler then requeues it.
const AUDITOR_IDLE: Duration = Duration::from_secs(900);
/// A wait of this many of the trainer's own rounds means that the federation has stalled.
const PATIENCE_ROUNDS: u32 = 4;
const MIN_PATIENCE: Duration = Duration::from_secs(20);
