//! The one loop behind both training and audit replay.
//!
//! An auditor challenges a span that it cannot reproduce, so the two must be bitwise identical.
//! [`SpanEngine`] therefore owns the order of everything that is computed. Its callers only supply
//! inputs, and decide whether to go on.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Behavior, Error, JobSource, JobSpec, MemberJob, from_rank_zero};
use crate::codec::Codec;
use crate::collective::Communicator;
use crate::crypto::{Domain, Hash, Hasher, PeerId};
use crate::data::Loader;
use crate::diloco::{Cluster, ClusterSetup, OuterState, Settings, StepAssignment};
use crate::genesis::Genesis;
use crate::history::{History, OuterModel, OuterSetup};
use crate::protocol::participant::WorkAssignment;
use crate::protocol::{ArithmeticId, BlobRef, ExchangePlan, SpanId, WorkResult};
use crate::train::{PrivateTraining, StopReasons, StopSignal, Timeouts};
use crate::{codec, diloco, error_chain, history, train};

/// The inputs of a [`SpanEngine`].
pub struct EngineSetup<'a> {
    /// The federation.
    pub genesis: &'a Genesis,
    /// What defines its outer states.
    pub outer: OuterSetup,
    /// Its closed exchanges and snapshots. Only rank 0 reads them.
    pub history: History,
    /// Builds the trainers.
    pub jobs: &'a dyn JobSource,
    /// All ranks.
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
    private_members: BTreeSet<PeerId>,
    /// The outer state, on rank 0.
    model: Option<OuterModel>,
    /// The next exchange and the hash of `model`, on all ranks.
    state: Option<(u64, Hash)>,
    worker: Option<Worker<'a>>,
}

struct Worker<'a> {
    spec: JobSpec,
    cluster: Cluster,
    loader: &'a Loader,
    private: Option<&'a PrivateTraining>,
    /// `private`, seeded for the current span.
    seeded: Option<PrivateTraining>,
}

/// An exchange that is being computed.
#[derive(Debug)]
pub(super) struct ExchangeRun {
    pub work: WorkAssignment,
    pub batches: u16,
    /// Whether the previous exchange's outer step is in the local weights.
    has_followed: bool,
    /// The bits of each step's loss so far.
    pub losses: Vec<u32>,
}

/// What a call of [`SpanEngine::advance`] did.
pub(super) enum Advance {
    /// An inner step, which has gathered these stop requests.
    Stepped(StopReasons),
    /// Nothing: it must first [`SpanEngine::reach`] the exchange.
    NeedsOuterStep,
    /// It has encoded the update, whose bytes only rank 0 has.
    Done(WorkResult, Arc<[u8]>),
    /// A value is not finite, on all ranks alike. The result has an empty update.
    Diverged(WorkResult, diloco::Error),
}

/// An error of rank 0's history, in a form that all ranks can act on.
#[derive(Serialize, Deserialize)]
struct HistoryFailure {
    is_missing: bool,
    cause: String,
}

impl<'a> SpanEngine<'a> {
    /// An engine that has loaded nothing yet.
    pub fn new(setup: EngineSetup<'a>) -> Result<Self, Error> {
        let private = setup.genesis.members.iter().filter(|member| member.private);
        Ok(Self {
            settings: setup.genesis.outer_settings()?,
            codec: setup.genesis.codec.codec()?.into(),
            private_members: private.map(|member| member.key).collect(),
            model: None,
            state: None,
            worker: None,
            setup,
        })
    }

    pub(super) fn world(&self) -> &dyn Communicator {
        self.setup.world.as_ref()
    }

    pub(super) fn is_private(&self, member: &PeerId) -> bool {
        self.private_members.contains(member)
    }

    /// Whether a plan that was read from a file has the steps of its exchange.
    pub(super) fn is_plausible(&self, plan: &ExchangePlan) -> bool {
        let end = self.settings.first_step(plan.exchange.saturating_add(1));
        plan.first_step == self.settings.first_step(plan.exchange)
            && plan.steps == end - plan.first_step
    }

    /// This rank's stop request.
    pub(super) fn stop_request(&self) -> StopReasons {
        if self.setup.timeouts.is_time_up() {
            self.setup.stop.request_for_time_limit();
        }
        self.setup.stop.reasons()
    }

    /// The hash of the outer state, if that is the one before `exchange`.
    pub(super) fn state_before(&self, exchange: u64) -> Option<Hash> {
        self.state.filter(|(next, _)| *next == exchange).map(|(_, hash)| hash)
    }

    /// Drops the outer state, so that it is loaded anew.
    pub(super) fn forget_state(&mut self) {
        (self.model, self.state) = (None, None);
    }

    /// The cluster of the current span.
    pub(super) fn cluster(&self) -> &Cluster {
        let Some(worker) = &self.worker else { unreachable!("a span has begun") };
        &worker.cluster
    }

    /// The outer states of all fragments; none on ranks other than 0. An outer step would have to
    /// copy its state if these were kept.
    pub(super) fn outer(&self) -> Vec<Arc<OuterState>> {
        let all = |model: &OuterModel| {
            (0..model.fragments().len()).map(|index| model.outer(index).clone()).collect()
        };
        self.model.as_ref().map_or_else(Vec::new, all)
    }

    /// Reads from the history on rank 0, on the way to `exchange`. Collective.
    pub(super) fn read_history<T: Serialize + DeserializeOwned>(
        &mut self,
        exchange: u64,
        read: impl FnOnce(&EngineSetup<'_>, &mut Option<OuterModel>) -> Result<T, history::Error>,
    ) -> Result<T, Error> {
        let fail = |e: history::Error| HistoryFailure {
            is_missing: e.is_missing(),
            cause: error_chain::one_line(&e),
        };
        let Self { setup, model, .. } = self;
        from_rank_zero(setup.world.as_ref(), || Ok(read(setup, model).map_err(fail)))?.map_err(
            |HistoryFailure { is_missing, cause }| Error::History { exchange, is_missing, cause },
        )
    }

    /// Brings the outer state to the one before `exchange`, from `snapshot` if necessary, and
    /// returns its hash. `None` if rank 0 was asked to stop. Collective.
    pub(super) fn reach(&mut self, exchange: u64, snapshot: u64) -> Result<Option<Hash>, Error> {
        if self.state_before(exchange).is_none() {
            self.state = None;
            let replay = |setup: &EngineSetup<'_>, model: &mut Option<OuterModel>| {
                replay_outer_steps(setup, model, exchange, snapshot)
            };
            self.state = self.read_history(exchange, replay)?.map(|hash| (exchange, hash));
        }
        Ok(self.state_before(exchange))
    }

    /// Sets up the trainer for a span, unless the previous one's will do. Collective.
    pub(super) fn prepare(
        &mut self,
        author: PeerId,
        arithmetic: ArithmeticId,
        size: u8,
    ) -> Result<(), Error> {
        let private_member = self.is_private(&author).then_some(author);
        let spec = JobSpec { size, arithmetic, private_member };
        if self.worker.as_ref().is_some_and(|worker| worker.spec == spec) {
            return Ok(());
        }
        self.worker = None;
        // Steps of another job say nothing about this one's.
        self.setup.timeouts.forget_steps();
        self.world().set_timeout(self.setup.timeouts.disk_timeout());
        let MemberJob { trainer, loader, private } =
            self.setup.jobs.open(spec).map_err(Error::Job)?;
        let (settings, codec) = (self.settings.clone(), self.codec.clone());
        let job = self.setup.genesis.hash();
        let cluster = Cluster::new(ClusterSetup { trainer, settings, codec, job });
        self.worker = Some(Worker { spec, cluster, loader, private, seeded: None });
        Ok(())
    }

    /// Begins a span that has been prepared, from the outer state that has been reached.
    /// Collective.
    pub(super) fn begin_span(&mut self, span: SpanId) -> Result<(), Error> {
        let (outer, state) = (self.outer(), self.state_before(span.first));
        let (Some(worker), Some(state)) = (&mut self.worker, state) else {
            unreachable!("the span has its trainer and its outer state")
        };
        worker.cluster.restart(span, &outer)?;
        // Different spans never share noise, so subtracting their updates cannot cancel it.
        let mut seed = Hasher::new(Domain::OuterState);
        seed.update(state.as_bytes()).update(&span.first.to_le_bytes());
        worker.seeded = worker.private.map(|private| private.from_state(seed.finish()));
        Ok(())
    }

    /// Begins the span's next exchange, with `batches` batches in each step.
    pub(super) fn begin_exchange(&mut self, work: WorkAssignment, batches: u16) -> ExchangeRun {
        let Some(Worker { cluster, .. }) = &mut self.worker else { unreachable!("in a span") };
        let WorkAssignment { plan, data } = work;
        let assignment = StepAssignment {
            peer: data.slot,
            peers: data.slots,
            since: plan.first_step,
            first: data.first,
            batches: batches.into(),
        };
        cluster.assign(assignment, plan.schedule);
        self.setup.timeouts.set_batches_per_step(batches.into());
        let has_followed = plan.exchange == cluster.span().first;
        ExchangeRun { work, batches, has_followed, losses: Vec::new() }
    }

    /// Takes the next inner step of an exchange, or after the last encodes its update. Collective.
    pub(super) fn advance(
        &mut self,
        run: &mut ExchangeRun,
        behavior: &dyn Behavior,
    ) -> Result<Advance, Error> {
        let (plan, outer, stop) = (run.work.plan, self.outer(), self.stop_request());
        let has_state = self.state_before(plan.exchange).is_some();
        let Self { setup, settings, worker: Some(worker), .. } = self else {
            unreachable!("in a span")
        };
        let done = worker.cluster.steps_done() - plan.first_step;
        if !run.has_followed && done >= settings.overlap_steps {
            if !has_state {
                return Ok(Advance::NeedsOuterStep);
            }
            let previous = worker.cluster.update_id(plan.exchange - 1).fragment;
            worker.cluster.follow(previous as usize, &outer)?;
            run.has_followed = true;
        }
        if done >= plan.steps {
            return worker.encode(run, &outer, setup.world.as_ref());
        }
        behavior.before_step(&mut worker.cluster, &plan)?;
        match worker.step(setup, stop) {
            Ok((loss, stop)) => {
                run.losses.push((loss as f32).to_bits());
                Ok(Advance::Stepped(stop))
            }
            Err(error @ diloco::Error::Train(train::Error::NonFinite { .. })) => {
                Ok(Advance::Diverged(worker.result(run, blob_ref(&[])), error))
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl Worker<'_> {
    /// One inner step. Returns its loss and the stop requests of all ranks.
    fn step(
        &mut self,
        setup: &mut EngineSetup<'_>,
        stop: StopReasons,
    ) -> Result<(f64, StopReasons), diloco::Error> {
        let (begun, timeout) = (Instant::now(), setup.timeouts.step_timeout());
        setup.world.set_timeout(timeout);
        self.cluster.inner_mut().set_timeout(timeout);
        let outcome = match &self.seeded {
            Some(private) => self.cluster.private_step(private, self.loader, stop),
            None => self.cluster.step(self.loader, stop),
        };
        // Until the next step, the ranks may have to wait for the work of rank 0.
        setup.world.set_timeout(setup.timeouts.disk_timeout());
        setup.timeouts.record_step(begun.elapsed());
        outcome.map(|outcome| (outcome.loss, outcome.stop))
    }

    fn encode(
        &mut self,
        run: &ExchangeRun,
        outer: &[Arc<OuterState>],
        world: &dyn Communicator,
    ) -> Result<Advance, Error> {
        let (id, mut bytes) = (self.cluster.update_id(run.work.plan.exchange), Arc::default());
        let mut delta = self.cluster.pseudo_gradient(id.fragment as usize, outer)?;
        let update = from_rank_zero(world, || {
            if let Some(private) = &self.seeded {
                private.add_update_noise(self.cluster.steps_done(), &mut delta);
            }
            match self.cluster.contribute(run.work.plan.exchange, delta) {
                Ok((encoded, _)) => bytes = encoded,
                Err(diloco::Error::Update { source: codec::Error::NonFinite { .. }, .. }) => {}
                Err(error) => return Err(error.into()),
            }
            Ok(blob_ref(&bytes))
        })?;
        let result = self.result(run, update);
        Ok(match update.size_bytes {
            0 => {
                let error = diloco::Error::NonFinite { what: "the update", round: id.round };
                Advance::Diverged(result, error)
            }
            _ => Advance::Done(result, bytes),
        })
    }

    /// What the receipt says. Steps that were not taken repeat the last loss.
    fn result(&self, run: &ExchangeRun, update: BlobRef) -> WorkResult {
        let plan = &run.work.plan;
        if let Some(private) = self.private {
            // An upper bound, as if the member had taken every step of the run so far.
            let steps = plan.first_step + plan.steps;
            let epsilon_millionths = Some((private.epsilon_after(steps) * 1e6).ceil() as u64);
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

/// Brings `slot` to the state before `exchange` and returns its hash, unless a stop is requested.
fn replay_outer_steps(
    setup: &EngineSetup<'_>,
    slot: &mut Option<OuterModel>,
    exchange: u64,
    snapshot: u64,
) -> Result<Option<Hash>, history::Error> {
    let history = &setup.history;
    // Only the last exchanges before a snapshot are cheaper to replay than it is to load.
    let is_near = |next: u64| next + 2 >= snapshot && history.exchange_path(next).exists();
    let is_usable = |next| next <= exchange && (next >= snapshot || is_near(next));
    let model = match slot.take().filter(|model| is_usable(model.next())) {
        Some(model) => slot.insert(model),
        None => slot.insert(history.load(&setup.outer, snapshot)?),
    };
    while model.next() < exchange {
        if setup.stop.is_requested() {
            return Ok(None);
        }
        let closed = history.require_closed(model.next())?;
        model.apply(&closed, &history.updates(&closed)?)?;
    }
    Ok((model.next() == exchange).then(|| model.hash()))
}

/// The hash and size by which a receipt names an update.
pub(super) fn blob_ref(bytes: &[u8]) -> BlobRef {
    let hash = Hash(blake3::Hasher::new().update_rayon(bytes).finalize().into());
    BlobRef { hash, size_bytes: bytes.len() as u64 }
}
