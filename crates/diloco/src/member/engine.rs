//! The one loop behind both training and audit replay.
//!
//! An auditor challenges a span that it cannot reproduce, so the two must be bitwise identical.
//! [`SpanEngine`] therefore owns the order of everything that is computed. Its callers only supply
//! inputs, and decide whether to continue.

use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_collective::{Communicator, agree};
use neuroshard_data::Loader;
use neuroshard_kernels::ops::Kernels;
use neuroshard_protocol::participant::WorkAssignment;
use neuroshard_protocol::{BlobRef, DataSource, RoundPlan, SpanId, WorkResult};
use neuroshard_train as train;
use neuroshard_train::{FaultKind, PrivateTraining, StopReasons, StopSignal, Timeouts, Trainer};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::outer_state::{HistoryFailure, ShardedOuterState};
use super::rank_zero::concatenate;
use super::resume::ReplayStore;
use super::{Behavior, Error, JobSource, JobSpec, MemberJob, from_rank_zero};
use crate::codec::Codec;
use crate::genesis::Genesis;
use crate::history::{History, OuterSetup};
use crate::outer::{Cluster, OuterState, Settings, StepAssignment};
use crate::{history, outer};

/// The inputs of a [`SpanEngine`].
pub struct EngineSetup<'a> {
    pub genesis: &'a Genesis,
    /// The parameters that define the federation's outer states.
    pub outer: OuterSetup,
    /// Its closed rounds and snapshots.
    pub history: History,
    /// Builds the trainers.
    pub jobs: &'a dyn JobSource,
    pub world: Arc<dyn Communicator>,
    /// This rank's stop request.
    pub stop: &'a StopSignal,
    /// The wall-clock deadline, and how long other ranks may be silent.
    pub timeouts: Timeouts,
}

/// Computes the spans of any member, with one trainer and one outer state in memory at a time.
pub struct SpanEngine<'a> {
    pub(super) setup: EngineSetup<'a>,
    settings: Settings,
    codec: Arc<dyn Codec>,
    pub(super) outer: ShardedOuterState,
    worker: Option<Worker<'a>>,
    /// Where the current replay saves its progress, if anywhere.
    pub(super) store: Option<ReplayStore>,
    /// The inner steps that it has computed, in all spans.
    pub(super) computed_steps: u64,
}

struct Worker<'a> {
    spec: JobSpec,
    sources: Vec<DataSource>,
    cluster: Cluster,
    loader: Loader,
    private: Option<&'a PrivateTraining>,
    /// The steps of earlier federations, which count against the privacy budget.
    spent_steps: u64,
    /// `private`, seeded for the current span.
    seeded: Option<PrivateTraining>,
}

/// A round that is being computed.
#[derive(Debug)]
pub(super) struct RoundRun {
    pub work: WorkAssignment,
    pub batches: u16,
    /// Whether the previous round's outer step is in the local weights.
    pub has_followed: bool,
    /// The bits of each step's loss so far.
    pub losses: Vec<u32>,
    /// The time in those steps, on this rank's clock.
    pub step_time: Duration,
}

/// What a call of [`SpanEngine::advance`] did.
pub(super) enum Advance {
    /// It took an inner step.
    Stepped,
    /// It has abandoned an inner step, because of these signals.
    Interrupted(StopReasons),
    /// Nothing: it must first [`SpanEngine::reach`] the round.
    NeedsOuterStep,
    /// It has encoded the update, whose bytes only rank 0 has.
    Done(WorkResult, Vec<u8>),
    /// A value is not finite, on all ranks alike. The result has an empty update.
    Diverged(WorkResult, outer::Error),
}

impl<'a> SpanEngine<'a> {
    /// An engine that has loaded nothing yet.
    pub fn new(setup: EngineSetup<'a>) -> Result<Self, Error> {
        let history = setup.history.clone();
        let world = setup.world.clone();
        Ok(Self {
            settings: setup.genesis.outer_settings()?,
            codec: setup.genesis.codec.codec().into(),
            outer: ShardedOuterState::new(setup.outer.clone(), history, world),
            worker: None,
            store: None,
            computed_steps: 0,
            setup,
        })
    }

    pub(super) fn world(&self) -> &dyn Communicator {
        self.setup.world.as_ref()
    }

    /// This rank's stop request.
    pub(super) fn stop_request(&self) -> StopReasons {
        if self.setup.timeouts.is_time_up() {
            self.setup.stop.request_for_time_limit();
        }
        self.setup.stop.reasons()
    }

    /// The cluster of the current span.
    pub(super) fn cluster(&self) -> &Cluster {
        let Some(worker) = &self.worker else { unreachable!("a span has begun") };
        &worker.cluster
    }

    /// The data of the current span, if that is private.
    pub(super) fn private_data(&self) -> Option<Loader> {
        self.worker.as_ref().filter(|it| it.spec.is_private).map(|worker| worker.loader.clone())
    }

    /// What public members train on in the current span. `None` while a private member, which does
    /// not wait for those corpora, lacks one. Collective.
    pub(super) fn public_data(&self) -> Result<Option<Loader>, Error> {
        let Some(worker) = &self.worker else { unreachable!("a span has begun") };
        if !worker.spec.is_private {
            return Ok(Some(worker.loader.clone()));
        }
        let is_here = |source: &DataSource| self.setup.history.has_bundle(source.bundle);
        let has_all = from_rank_zero(self.world(), || Ok(worker.sources.iter().all(is_here)))?;
        let open = || self.setup.jobs.public_data(&worker.sources).map_err(Error::Job);
        has_all.then(open).transpose()
    }

    pub(super) fn cluster_mut(&mut self) -> &mut Cluster {
        let Some(worker) = &mut self.worker else { unreachable!("a span has begun") };
        &mut worker.cluster
    }

    /// Ends the span and frees its trainer. Returns its device and its data.
    pub(super) fn release_trainer(&mut self) -> (Arc<dyn Kernels>, Loader) {
        let Some(worker) = self.worker.take() else { unreachable!("a trainer is prepared") };
        (worker.cluster.into_inner().into_kernels(), worker.loader)
    }

    /// Ends the span and drops all cached state, so that a flipped bit in it cannot affect the next
    /// computation.
    pub(super) fn unload(&mut self) {
        self.worker = None;
        self.outer.forget();
    }

    /// Fails with a hardware fault if a bit has flipped in the weights, the moments, the anchor or
    /// the outer state. Call it after reading them, and before using the result. Collective.
    pub(super) fn verify(&mut self) -> Result<(), Error> {
        let Some(Worker { cluster, .. }) = &mut self.worker else { return Ok(()) };
        cluster.inner_mut().verify_state()?;
        cluster.verify_anchor()?;
        Ok(cluster.inner().agree_on_fault(FaultKind::Memory, !self.outer.is_intact())?)
    }

    /// Ends the span, and gives the prepared trainer the weights that were reached. Collective.
    pub(super) fn load_outer_weights(&mut self) -> Result<(), Error> {
        let Some(worker) = &mut self.worker else { unreachable!("a trainer is prepared") };
        Ok(worker.cluster.load_weights(self.outer.slice())?)
    }

    /// Reads from the history on rank 0, on the way to `round`. Collective.
    pub(super) fn read_history<T: Serialize + DeserializeOwned>(
        &self,
        round: u64,
        read: impl FnOnce(&History) -> Result<T, history::Error>,
    ) -> Result<T, Error> {
        let read = || Ok(read(&self.setup.history).map_err(HistoryFailure::new));
        from_rank_zero(self.world(), read)?.map_err(|failure| failure.into_error(round))
    }

    /// Brings the outer state to the one before `round`, from `snapshot` if necessary, and
    /// returns its hash. `None` if a rank was asked to stop. Collective.
    pub(super) fn reach(&mut self, round: u64, snapshot: u64) -> Result<Option<Hash>, Error> {
        self.outer.reach(snapshot..round, self.setup.stop)
    }

    /// Sets up the trainer for a span, unless the previous one can be reused. Collective.
    pub(super) fn prepare(&mut self, spec: JobSpec, plan: &RoundPlan) -> Result<(), Error> {
        if self.worker.as_ref().is_some_and(|it| it.spec == spec && it.sources == plan.sources) {
            return Ok(());
        }
        if !spec.is_private {
            let mut bundles = plan.sources.iter().map(|source| source.bundle);
            self.read_history(plan.round, |it| bundles.try_for_each(|id| it.require_bundle(id)))?;
        }
        self.worker = None;
        // Step times of another job do not predict those of this one.
        self.setup.timeouts.forget_steps();
        self.world().set_timeout(self.setup.timeouts.disk_timeout());
        let MemberJob { mut trainer, loader, private } =
            self.setup.jobs.open(spec, &plan.sources).map_err(Error::Job)?;
        trainer.abandon_steps_on(self.setup.stop);
        if trainer.plan().dims.lora.is_some() {
            self.load_base(&mut trainer, plan.round)?;
        }
        let cluster = Cluster::new(trainer, self.codec.clone(), self.setup.genesis.hash());
        let cluster =
            cluster.with_partition(self.setup.outer.format().partition(plan.size.into()).clone());
        let sources = plan.sources.clone();
        let spent_steps = self.setup.genesis.privacy_steps().spent;
        self.worker =
            Some(Worker { spec, sources, cluster, loader, private, spent_steps, seeded: None });
        Ok(())
    }

    /// Gives the trainer for `round` its frozen weights. Collective.
    fn load_base(&self, trainer: &mut Trainer, round: u64) -> Result<(), Error> {
        let EngineSetup { history, outer, .. } = &self.setup;
        let failed = |error| HistoryFailure::new(error).into_error(round);
        let loaded = history.frozen_weights(outer).map_err(failed).and_then(|file| {
            trainer.load_base(|name, first, values| file.read(name, first, values).map_err(failed))
        });
        agree(self.world(), loaded)
    }

    /// Begins a span that has been prepared, from the outer state that has been reached.
    /// Collective.
    pub(super) fn begin_span(&mut self, span: SpanId, first_step: u64) -> Result<(), Error> {
        let outer = self.outer.slice();
        let state = self.outer.hash_before(span.first);
        let (Some(worker), Some(state)) = (&mut self.worker, state) else {
            unreachable!("the span has its trainer and its outer state")
        };
        worker.cluster.restart(span, first_step, outer)?;
        // Different spans never share noise, so subtracting their updates cannot cancel it.
        let mut seed = Hasher::new(Domain::OuterState);
        seed.update(state.as_bytes()).update(&span.first.to_le_bytes());
        worker.seeded = worker.private.map(|private| private.from_state(seed.finish()));
        Ok(())
    }

    /// Begins the span's next round, with `batches` batches in each step.
    pub(super) fn begin_round(&mut self, work: WorkAssignment, batches: u16) -> RoundRun {
        let Some(Worker { cluster, .. }) = &mut self.worker else { unreachable!("in a span") };
        let WorkAssignment { plan, data } = &work;
        cluster.assign(StepAssignment::new(plan, data, batches), plan.schedule);
        self.setup.timeouts.set_batches_per_step(batches.into());
        let has_followed = plan.round == cluster.span().first;
        RoundRun { work, batches, has_followed, losses: Vec::new(), step_time: Duration::ZERO }
    }

    /// Takes the next inner step of a round, or after the last encodes its update. A round's result
    /// has passed [`Self::verify`]. Collective.
    pub(super) fn advance(
        &mut self,
        run: &mut RoundRun,
        behavior: &dyn Behavior,
    ) -> Result<Advance, Error> {
        let advance = self.advance_unverified(run, behavior)?;
        match advance {
            Advance::Stepped => self.computed_steps += 1,
            Advance::Interrupted(_) | Advance::NeedsOuterStep => {}
            Advance::Done(..) | Advance::Diverged(..) => self.verify()?,
        }
        Ok(advance)
    }

    fn advance_unverified(
        &mut self,
        run: &mut RoundRun,
        behavior: &dyn Behavior,
    ) -> Result<Advance, Error> {
        let plan = &run.work.plan;
        let has_state = self.outer.hash_before(plan.round).is_some();
        let Self { setup, settings, outer, worker: Some(worker), .. } = self else {
            unreachable!("in a span")
        };
        let done = worker.cluster.steps_done() - plan.first_step;
        if !run.has_followed && done >= settings.follow_step(plan.steps) {
            if !has_state {
                return Ok(Advance::NeedsOuterStep);
            }
            worker.cluster.follow(outer.slice())?;
            // The next update overwrites the anchor.
            worker.cluster.verify_anchor()?;
            run.has_followed = true;
        }
        if done >= plan.steps {
            return worker.encode(run, outer.slice(), setup.world.as_ref());
        }
        behavior.before_step(&mut worker.cluster, plan)?;
        let begun = Instant::now();
        match worker.step(setup) {
            Ok(loss) => {
                run.step_time += begun.elapsed();
                run.losses.push((loss as f32).to_bits());
                Ok(Advance::Stepped)
            }
            Err(outer::Error::Train(train::Error::Interrupted(stop))) => {
                Ok(Advance::Interrupted(stop))
            }
            Err(error @ outer::Error::Train(train::Error::NonFinite { .. })) => {
                Ok(Advance::Diverged(worker.result(run, blob_ref(&[])), error))
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl Worker<'_> {
    /// One inner step. Returns its loss.
    fn step(&mut self, setup: &mut EngineSetup<'_>) -> Result<f64, outer::Error> {
        let begun = Instant::now();
        let timeout = setup.timeouts.step_timeout();
        setup.world.set_timeout(timeout);
        self.cluster.inner_mut().set_timeout(timeout);
        let outcome = match &self.seeded {
            Some(private) => self.cluster.private_step(private, &self.loader, StopReasons::NONE),
            None => self.cluster.step(&self.loader, StopReasons::NONE),
        };
        // Until the next step, the ranks may have to wait for the work of rank 0.
        setup.world.set_timeout(setup.timeouts.disk_timeout());
        setup.timeouts.record_step(begun.elapsed());
        outcome.map(|outcome| outcome.loss)
    }

    fn encode(
        &mut self,
        run: &RoundRun,
        outer: &OuterState,
        world: &dyn Communicator,
    ) -> Result<Advance, Error> {
        let round = run.work.plan.round;
        let part = match self.cluster.contribute(round, outer) {
            Err(outer::Error::NonFinite { .. }) => None,
            part => Some(part?),
        };
        let Some(bytes) = concatenate(world, part)? else {
            let error = outer::Error::NonFinite { round };
            return Ok(Advance::Diverged(self.result(run, blob_ref(&[])), error));
        };
        let update = from_rank_zero(world, || Ok(blob_ref(&bytes)))?;
        Ok(Advance::Done(self.result(run, update), bytes))
    }

    /// What the receipt says. Steps that were not taken repeat the last loss.
    fn result(&self, run: &RoundRun, update: BlobRef) -> WorkResult {
        let plan = &run.work.plan;
        if self.spec.is_private {
            // An upper bound, as if the member had taken every step of the run so far.
            let steps = self.spent_steps + plan.first_step + plan.steps;
            let epsilon_millionths =
                self.private.map(|private| (private.epsilon_after(steps) * 1e6).ceil() as u64);
            // A private step's loss and gradient norms would reveal more than the budget covers.
            return WorkResult {
                update,
                losses: Vec::new(),
                execution_key: None,
                epsilon_millionths,
            };
        }
        let mut losses = run.losses.clone();
        losses.resize(plan.steps as usize, losses.last().copied().unwrap_or(0));
        let execution_key = Some(self.cluster.execution_key().public_key());
        WorkResult { update, losses, execution_key, epsilon_millionths: None }
    }
}

/// The hash and size by which a receipt names an update.
pub(super) fn blob_ref(bytes: &[u8]) -> BlobRef {
    let hash = Hash(blake3::Hasher::new().update_rayon(bytes).finalize().into());
    BlobRef { hash, size_bytes: bytes.len() as u64 }
}
