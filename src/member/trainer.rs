//! The main loop of a member's trainer, as a state machine that runs on all of its ranks.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::exchange::SpoolExchange;
use super::{Behavior, Error, MemberJobs, TrainerDir, WorkCounter, from_rank_zero};
use crate::codec::UpdateId;
use crate::collective::{Communicator, run_on_rank_zero};
use crate::crypto::Hash;
use crate::diloco;
use crate::diloco::{
    AdvanceOutcome, Cluster, Exchange, InnerStep, RoundHost, RoundPhase, RoundRecord, RoundResult,
    StepAssignment, saved_own_state_hash,
};
use crate::genesis::{Genesis, UpdateFormat};
use crate::protocol::AuditFinding;
use crate::spool::{AuditOrder, Spool, UpdateWork};
use crate::train::{StopReasons, StopSignal, Timeouts};

/// The inputs of a [`MemberTrainer`].
pub struct MemberSetup<'a> {
    /// The connection to the member's node.
    pub spool: &'a Spool,
    /// What this member trains, and what it may have to replay.
    pub jobs: MemberJobs<'a>,
    /// Where the trainer saves its state.
    pub dir: TrainerDir,
    /// The work since the last update, which goes into the next receipt.
    pub work: WorkCounter,
    /// [`Honest`](super::Honest), unless the member is testing a federation.
    pub behavior: &'a dyn Behavior,
    /// This rank's stop request.
    pub stop: &'a StopSignal,
    /// The wall-clock deadline, and how long other ranks may be silent.
    pub timeouts: Timeouts,
}

/// Trains, publishes updates, follows the agreed weights and audits other members.
pub struct MemberTrainer<'a> {
    pub(super) setup: MemberSetup<'a>,
    pub(super) link: SpoolExchange,
    /// `link`, as wrapped by the member's [`Behavior`].
    exchange: Box<dyn Exchange>,
    /// The work since the last result, for reporting.
    since_result: WorkCounter,
    /// After an audit the trainer waits for the others' next exchange, but no longer than this.
    pub(super) rejoin_by: Option<Instant>,
}

/// Why a member's trainer has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberEnding {
    /// The federation's last step is done.
    Finished,
    /// A stop was requested.
    Stopped(StopReasons),
    /// The model has grown. A trainer for the larger model resumes from the saved state.
    Grown,
    /// The member has left the federation or was ejected.
    NoMember,
}

/// Progress of a member's trainer.
#[derive(Clone, Debug)]
pub enum TrainingEvent {
    /// The state is loaded, and training starts after this many inner steps.
    Started(u64),
    /// A round is done.
    Round(RoundReport),
    /// A private member skips this round, which it may have begun from another state before.
    LeftOut(u64),
    /// Another member's update was replayed.
    Audited {
        /// Name of the member.
        name: String,
        /// The exchange.
        exchange: u64,
        /// The result, or `None` if the update could not be replayed.
        finding: Option<AuditFinding>,
        /// How long it took.
        time: Duration,
    },
}

/// A round as seen by this member.
#[derive(Clone, Debug)]
pub struct RoundReport {
    /// Number of its exchange.
    pub exchange: u64,
    /// Its effect on the model.
    pub record: RoundRecord,
    /// The work since the previous result.
    pub work: UpdateWork,
}

/// What the trainer does next. All ranks go through the same phases.
pub(super) enum Phase {
    /// Choose between `Advance` and whatever must precede an outer step.
    Schedule,
    /// Run one phase of the round driver.
    Advance,
    /// Sleep briefly, then poll for stop requests.
    Wait,
    /// Replay the update that has this receipt.
    Audit(Hash, Box<AuditOrder>),
    /// Restart from the agreed weights: nobody could audit work that continues the old state.
    Restart,
    /// Restart from the agreed weights and skip this private round.
    LeaveOut(u64),
    /// Follow the agreed weights while the others finish a skipped round.
    SitOut,
    /// Save the state and return.
    Finish(MemberEnding),
    /// Return without saving.
    Exit(MemberEnding),
}

impl Phase {
    /// The phase that follows once the ranks have gathered their stop requests.
    pub(super) fn after(stop: StopReasons) -> Self {
        if stop.is_empty() {
            Self::Schedule
        } else if stop.contains(StopReasons::MEMBERSHIP_ENDED) {
            Self::Finish(MemberEnding::NoMember)
        } else {
            Self::Finish(MemberEnding::Stopped(stop))
        }
    }
}

impl<'a> MemberTrainer<'a> {
    /// A trainer for the federation that `genesis` defines.
    pub fn new(genesis: &Genesis, setup: MemberSetup<'a>) -> Result<Self, Error> {
        let (format, own) = (UpdateFormat::new(genesis)?, &setup.jobs.own);
        let link = SpoolExchange {
            spool: setup.spool.clone(),
            world: own.resume().mesh.world().clone(),
            sizes: format.all_elements(),
            size: own.resumes.len() - 1,
            work: setup.work.clone(),
        };
        Ok(Self {
            exchange: setup.behavior.wrap_exchange(Box::new(link.clone()), own.resume())?,
            since_result: WorkCounter::new(setup.work.max_batches()),
            rejoin_by: None,
            link,
            setup,
        })
    }

    /// Loads the saved state and trains until the federation's last step, a stop request or a
    /// growth of the model. Collective.
    pub fn run(
        mut self,
        report: &mut dyn FnMut(&TrainingEvent),
    ) -> Result<MemberEnding, diloco::Error> {
        let mut cluster = self.load()?;
        report(&TrainingEvent::Started(cluster.steps_done()));
        self.republish(&cluster)?;
        let mut driver = self.setup.jobs.own.driver(self.link.size);
        let (mut phase, mut begun) = (Phase::Schedule, Instant::now());
        loop {
            phase = match phase {
                Phase::Schedule => {
                    begun = Instant::now();
                    self.schedule(&cluster, driver.phase(&cluster))?
                }
                Phase::Advance => {
                    let outcome = driver.advance(&mut cluster, &mut self)?;
                    self.conclude(&mut cluster, outcome, begun, report)?
                }
                Phase::Wait => self.wait(begun)?,
                Phase::Audit(receipt, order) => {
                    let audited;
                    (cluster, audited) = self.audit(cluster, receipt, &order)?;
                    let stop = self.stop_request().gather(self.world())?;
                    // An interrupted audit is repeated after the next start.
                    audited.iter().filter(|_| stop.is_empty()).for_each(&mut *report);
                    Phase::after(stop)
                }
                Phase::Restart => {
                    cluster = self.restart(cluster)?;
                    // With overlap the round has already begun; the new cluster must begin it too.
                    driver = self.setup.jobs.own.driver(self.link.size);
                    Phase::Schedule
                }
                Phase::LeaveOut(round) => {
                    report(&TrainingEvent::LeftOut(round));
                    cluster = self.restart(cluster)?;
                    Phase::SitOut
                }
                Phase::SitOut if self.link.has_grown()? => Phase::Exit(MemberEnding::Grown),
                Phase::SitOut => {
                    self.link.catch_up(&mut cluster)?;
                    Phase::Wait
                }
                Phase::Finish(ending) => {
                    self.save(&cluster)?;
                    Phase::Exit(ending)
                }
                Phase::Exit(ending) => return Ok(ending),
            };
        }
    }

    /// Growth and audits are handled while an update is in flight, before its outer step.
    fn schedule(&mut self, cluster: &Cluster, next: RoundPhase) -> Result<Phase, diloco::Error> {
        if !matches!(next, RoundPhase::Apply(_)) {
            return Ok(Phase::Advance);
        }
        Ok(match (self.link.has_grown()?, self.setup.dir.is_audited()) {
            // The state was saved together with the update.
            (true, true) => Phase::Exit(MemberEnding::Grown),
            (true, false) => Phase::Finish(MemberEnding::Grown),
            (false, true) => self.schedule_audits(cluster.outer(0).round())?,
            (false, false) => Phase::Advance,
        })
    }

    /// Accounts for what the driver has done since `begun`, and returns the next phase.
    fn conclude(
        &mut self,
        cluster: &mut Cluster,
        outcome: AdvanceOutcome,
        begun: Instant,
        report: &mut dyn FnMut(&TrainingEvent),
    ) -> Result<Phase, diloco::Error> {
        let stop = match outcome {
            AdvanceOutcome::Begun => return Ok(Phase::Schedule),
            AdvanceOutcome::Waiting => return Ok(Phase::Wait),
            AdvanceOutcome::LeftOut(round) => return Ok(Phase::LeaveOut(round)),
            AdvanceOutcome::SittingOut => return Ok(Phase::SitOut),
            AdvanceOutcome::Done => return Ok(Phase::Finish(MemberEnding::Finished)),
            AdvanceOutcome::Applied { record, .. } | AdvanceOutcome::Skipped { record, .. } => {
                let exchange = record.round * cluster.fragments() as u64 + record.fragment as u64;
                let work = self.since_result.take();
                report(&TrainingEvent::Round(RoundReport { exchange, record, work }));
                return Ok(Phase::Schedule);
            }
            AdvanceOutcome::Trained(step) => self.conclude_step(cluster, &step, begun)?,
            AdvanceOutcome::Published => StopReasons::NONE,
        };
        self.counters().iter().for_each(|work| work.add_computed(begun.elapsed()));
        Ok(Phase::after(stop))
    }

    /// Counts an inner step and saves a checkpoint if one is due. Returns the stop requests.
    fn conclude_step(
        &mut self,
        cluster: &mut Cluster,
        step: &InnerStep,
        begun: Instant,
    ) -> Result<StopReasons, diloco::Error> {
        self.counters().iter().for_each(|work| work.add_step(step));
        self.setup.behavior.after_step(cluster, step, &self.counters())?;
        self.setup.timeouts.record_step(begun.elapsed());
        let every = cluster.trainer().plan().train.checkpoint_every;
        if every > 0 && step.outcome.step.is_multiple_of(every) {
            self.save(cluster)?;
        }
        Ok(step.outcome.stop)
    }

    fn wait(&self, begun: Instant) -> Result<Phase, diloco::Error> {
        thread::sleep(POLL_PERIOD);
        let has_ended = self.world().rank() == 0 && self.setup.spool.has_membership_ended();
        let stop = if has_ended { StopReasons::MEMBERSHIP_ENDED } else { self.stop_request() };
        let stop = stop.gather(self.world())?;
        self.counters().iter().for_each(|work| work.add_waited(begun.elapsed()));
        Ok(Phase::after(stop))
    }

    /// The newest usable saved state, or else a new one, caught up with the agreed weights.
    fn load(&self) -> Result<Cluster, diloco::Error> {
        let MemberSetup { dir, jobs, work, .. } = &self.setup;
        let is_usable = |cluster: &Cluster, has_work| {
            Ok(!dir.is_audited() || self.link.is_continued_by(cluster, has_work)?)
        };
        let Some(mut cluster) = dir.load(&jobs.own.resumes, work, &is_usable)? else {
            return self.begin_fresh();
        };
        self.link.catch_up(&mut cluster)?;
        Ok(cluster)
    }

    /// Replaces a cluster, which is freed first: there may be memory for only one.
    fn restart(&self, old: Cluster) -> Result<Cluster, diloco::Error> {
        drop(old);
        self.begin_fresh()
    }

    /// A cluster with the agreed weights, and without moments or residual.
    fn begin_fresh(&self) -> Result<Cluster, diloco::Error> {
        // A placeholder: every round has its own assignment.
        let mut cluster = self.setup.jobs.own.resume().begin(StepAssignment::new(0, 1))?;
        self.link.catch_up(&mut cluster)?;
        self.setup.work.begin_fresh();
        Ok(cluster)
    }

    /// Publishes the update in flight, in case the trainer ended between saving and publishing.
    fn republish(&mut self, cluster: &Cluster) -> Result<(), diloco::Error> {
        let in_flight = cluster.update(0).filter(|_| self.setup.dir.is_audited());
        let Some((id, bytes)) = in_flight else { return Ok(()) };
        if bytes.is_empty() {
            // The model has grown since it was published.
            self.setup.work.take();
            return Ok(());
        }
        self.setup.work.set_state(cluster.own_state_hash()?);
        self.exchange.publish(&id, &bytes)
    }

    pub(super) fn save(&mut self, cluster: &Cluster) -> Result<(), diloco::Error> {
        let begun = Instant::now();
        self.world().set_timeout(self.setup.timeouts.disk_timeout());
        self.setup.dir.save(cluster, &self.setup.work)?;
        self.setup.timeouts.record_save(begun.elapsed());
        Ok(())
    }

    fn counters(&self) -> [&WorkCounter; 2] {
        [&self.setup.work, &self.since_result]
    }

    fn world(&self) -> &dyn Communicator {
        self.link.world.as_ref()
    }
}

impl RoundHost for MemberTrainer<'_> {
    fn enter(&mut self, phase: RoundPhase, cluster: &mut Cluster) -> Result<(), diloco::Error> {
        let MemberSetup { timeouts, behavior, work, .. } = &self.setup;
        match phase {
            RoundPhase::Train => {
                self.world().set_timeout(timeouts.step_timeout());
                cluster.trainer_mut().set_timeout(timeouts.step_timeout());
            }
            RoundPhase::Publish(_) | RoundPhase::Apply(_) => {
                self.world().set_timeout(timeouts.disk_timeout());
            }
            RoundPhase::Begin(_) | RoundPhase::Done => {}
        }
        behavior.before_phase(phase, cluster, work)
    }

    fn assignment(
        &mut self,
        cluster: &Cluster,
        round: u64,
    ) -> Result<Option<StepAssignment>, diloco::Error> {
        let since = round * cluster.settings().inner_steps;
        Ok(self.link.query(|spool| spool.assignment(round, since))?.map(|assigned| {
            // Ranks with less memory than their predecessors do less, and the update weighs less.
            let batches = assigned.batches.clamp(1, self.setup.work.max_batches());
            self.setup.timeouts.set_batches_per_step(u32::try_from(batches).unwrap_or(u32::MAX));
            StepAssignment { batches, ..assigned }
        }))
    }

    fn start_state(
        &mut self,
        cluster: &Cluster,
        round: u64,
    ) -> Result<Option<Hash>, diloco::Error> {
        let Some(begun) = self.setup.jobs.begun_rounds else { return Ok(None) };
        let is_at_start = cluster.steps_done().is_multiple_of(cluster.settings().inner_steps);
        let state = if is_at_start { Some(cluster.trainer().state_roots()?.root()) } else { None };
        from_rank_zero(self.world(), || match state {
            Some(state) => begun.begin(round, state).map(|may| may.then_some(state)),
            // The trainer resumes in the middle of the round.
            None => begun.state(round),
        })
    }

    fn stop_request(&self) -> StopReasons {
        if self.setup.timeouts.is_time_up() {
            self.setup.stop.request_for_time_limit();
        }
        self.setup.stop.reasons()
    }

    fn publish(
        &mut self,
        cluster: &Cluster,
        id: &UpdateId,
        bytes: &Arc<[u8]>,
    ) -> Result<(), diloco::Error> {
        let saved = self.setup.dir.state(cluster.steps_done());
        // The audit of the next update starts from this state, so save it first.
        if self.setup.dir.is_audited() {
            self.save(cluster)?;
            run_on_rank_zero(self.world(), || {
                saved_own_state_hash(&saved).map(|state| self.setup.work.set_state(state))
            })?;
        }
        self.exchange.publish(id, bytes)?;
        self.setup.behavior.after_publish(&saved)
    }

    fn collect(&mut self, id: &UpdateId) -> Result<Option<RoundResult>, diloco::Error> {
        let result = self.exchange.collect(id)?;
        // State sync may have finished since `schedule` looked. Continuing the old state would make
        // every later update unauditable, so leave the result for `Phase::Restart`.
        let must_restart =
            result.is_some() && self.setup.dir.is_audited() && self.link.has_forgotten(id.round)?;
        Ok(result.filter(|_| !must_restart))
    }
}

const POLL_PERIOD: Duration = Duration::from_millis(20);
