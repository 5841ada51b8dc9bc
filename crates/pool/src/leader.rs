//! The loop of a pool's leader: wait for memory, form a pipeline, run it, and decide what its end
//! means.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use neuroshard_diloco::spool::Spool;
use neuroshard_node::invitation::PoolInvitation;
use neuroshard_node::p2p;
use neuroshard_protocol::participant::AuditOrder;
use neuroshard_run::job::{Error, Rank};
use neuroshard_train::{Plan, StopSignal};

use super::Task;
use super::detours::{Detour, Detours};
use super::growth::{GrowthDecision, paying_sizes, reliable_profiles};
use super::machine::LocalMachine;
use super::probe::{known_answer, probe_on};
use super::recovery::failure;
use super::sizes::{ModelSizes, describe, ids};
use crate::network::{
    Candidate, FailureOrigin, FileAccess, Formation, Leader, PoolObserver, describe_unreliable,
    without_unreliable,
};

/// The first machine of a pool, which has the files and directs the others.
pub struct PoolLeader {
    pub(super) local: LocalMachine,
    pub(super) leader: Leader,
    pub(super) stop: StopSignal,
    pub(super) dir: PathBuf,
    /// The errors of the leader since the pool last made progress.
    pub(super) retries: AtomicU32,
    /// The steps that its run has done.
    pub(super) steps_done: AtomicU64,
}

/// What the next formation has to do.
pub(super) struct Demand {
    pub task: Task,
    pub sizes: ModelSizes,
    /// The plan of a run whose model may grow.
    pub growing: Option<Plan>,
    pub access: FileAccess,
    /// The spool of a member, which knows the model's size.
    pub spool: Option<Spool>,
    /// Whether the spool takes the pool's status, which an auditor job must not overwrite.
    pub is_trainer: bool,
    /// When to stop waiting for memory.
    pub deadline: Option<Instant>,
}

impl PoolLeader {
    /// Opens the ports of `network`. `dir` keeps the pool's key and gets its invitation.
    pub fn start(
        local: LocalMachine,
        dir: &Path,
        network: p2p::Config,
        stop: &StopSignal,
        observer: PoolObserver,
    ) -> Result<Self, Error> {
        let answer = known_answer(&local.kernels)?;
        let probe = probe_on(local.kernels.clone());
        let leader = Leader::start(dir, network, local.offer.clone(), probe, answer, observer);
        Ok(Self {
            leader: leader?,
            local,
            stop: stop.clone(),
            dir: dir.to_owned(),
            retries: AtomicU32::new(0),
            steps_done: AtomicU64::new(0),
        })
    }

    /// The invitation with which machines join.
    pub fn invitation(&self) -> PoolInvitation {
        self.leader.invitation()
    }

    /// Forms pipelines for `demand` and calls `run` as rank 0 of each, until that has a result.
    /// `None` if a stop is requested while no pipeline runs. `demand` must discard tainted work.
    pub(super) fn supervise<D, T>(
        &self,
        mut demand: impl FnMut() -> Result<(Demand, D), Error>,
        mut run: impl FnMut(Rank, D) -> Result<Option<T>, Error>,
    ) -> Result<Option<T>, Error> {
        let mut detours = Detours::default();
        // An error in the first demand is the operator's, and is not retried.
        let mut first = Some(demand().inspect_err(|error| self.report_failure(error))?);
        let mut form = || {
            let (demand, input) = first.take().map_or_else(&mut demand, Ok)?;
            self.leader.check_own_health()?;
            self.leader.set_access(demand.access.clone());
            let Some((placed, detour)) = self.await_machines(&demand, &detours) else {
                return Ok(ControlFlow::Break(None));
            };
            let watched = detour.is_none().then_some(&detours);
            let result = self.attempt(&demand, &placed, watched, |rank| run(rank, input))?;
            if let Some(order) = detour {
                detours.record(order);
            }
            Ok(match result {
                Some(_) => ControlFlow::Break(result),
                None => ControlFlow::Continue(()),
            })
        };
        loop {
            match form() {
                Ok(ControlFlow::Break(result)) => return Ok(result),
                Ok(ControlFlow::Continue(())) => {}
                Err(error) => {
                    self.retry_after(error).inspect_err(|error| self.report_failure(error))?
                }
            }
        }
    }

    fn report_failure(&self, error: &Error) {
        self.leader.finish(Some(&error.to_string()));
    }

    /// Waits until the model fits. Returns the machines of its stages, with the order if it is a
    /// detour, or `None` after a stop request.
    fn await_machines(
        &self,
        demand: &Demand,
        detours: &Detours,
    ) -> Option<(Vec<Candidate>, Option<AuditOrder>)> {
        let mut announced = String::new();
        let mut seen = None;
        while !self.stop.is_requested() {
            let machines = self.machines(&[]);
            let size = demand.size();
            let mut placed = Vec::new();
            if seen.replace((machines.clone(), size)) != seen {
                let usable = demand.usable(&machines, size);
                placed = demand.sizes.select(&usable, size).unwrap_or_default();
                let text = demand.publish(&usable, &placed, size) + &describe_unreliable(&machines);
                if text != announced {
                    self.leader.set_placement(&text);
                    self.leader.announce(&text);
                    announced = text;
                }
            }
            if let Some(Detour { order, placed }) = detours.next(demand, &machines, &placed) {
                self.leader.announce(&format!(
                    "first, {} of the machines replay the model of round {}",
                    placed.len(),
                    order.span.first
                ));
                return Some((placed, Some(order)));
            }
            if !placed.is_empty() {
                return Some((placed, None));
            }
            if demand.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                self.stop.request_for_time_limit();
            }
            thread::sleep(POLL_PERIOD);
        }
        None
    }

    /// The usable machines.
    pub(super) fn machines(&self, placed: &[Candidate]) -> Vec<Candidate> {
        self.leader.machines(&ids(placed))
    }

    /// Starts a formation of `placed`, and sends its machines the `task`.
    pub(super) fn begin(&self, placed: &[Candidate], task: &Task) -> Result<Formation, Error> {
        let task = serde_json::to_value(task).map_err(|why| Error::invalid("pool start", why))?;
        Ok(self.leader.begin(placed, task)?)
    }

    /// Runs one formation. `None` if another should follow. Without `detours` it is a detour
    /// itself, and ends after its audits.
    fn attempt<T>(
        &self,
        demand: &Demand,
        placed: &[Candidate],
        detours: Option<&Detours>,
        run: impl FnOnce(Rank) -> Result<Option<T>, Error>,
    ) -> Result<Option<T>, Error> {
        self.stop.set_replacement(detours.is_none());
        let formation = self.begin(placed, &demand.task)?;
        let outcome = thread::scope(|scope| {
            let (_running, ended) = mpsc::channel();
            if let Some(detours) = detours {
                scope.spawn(move || self.watch(demand, placed, detours, &ended));
            }
            let outcome = self.local.rank_in(&formation).and_then(run);
            outcome.map_err(|error| Box::new((failure(&formation, &error), error)))
        });
        let mut failures = self.leader.end(placed, outcome.is_err());
        let (own, error) = match outcome {
            _ if self.leader.tainted_after().is_some() => return Ok(None),
            Ok(result) => return Ok(result),
            Err(failed) => *failed,
        };
        failures.push((placed[0].clone(), own));
        if detours.is_some() && !demand.sizes.fits(placed, demand.size()) {
            // The model has outgrown these machines, which is nobody's fault.
            for (_, failure) in &mut failures {
                failure.origin = FailureOrigin::Consequence;
            }
        }
        self.assign_blame(placed, &failures, error).map(|()| None)
    }

    /// Until `ended` is disconnected, keeps the status current, and asks the formation to make way
    /// for a better one, a larger model or a detour.
    fn watch(
        &self,
        demand: &Demand,
        placed: &[Candidate],
        detours: &Detours,
        ended: &mpsc::Receiver<()>,
    ) {
        let mut has_better = false;
        let mut seen = None;
        let mut announced = None;
        while ended.recv_timeout(POLL_PERIOD) == Err(RecvTimeoutError::Timeout) {
            let machines = self.machines(placed);
            let size = demand.size();
            let done = self.steps_done.load(Ordering::Relaxed);
            let paying = demand.growing.as_ref().map(|plan| paying_sizes(plan, done).count());
            if seen.replace((machines.clone(), size, paying)) != seen {
                let usable = demand.usable(&machines, size);
                let present = ids(&usable);
                let best = demand.sizes.select(&usable, size);
                has_better = placed.iter().any(|it| !present.contains(&it.id))
                    || best.is_some_and(|best| demand.sizes.is_better(&best, placed, size));
                let mut text = demand.publish(&usable, placed, size);
                if let Some(plan) = &demand.growing {
                    let decision = GrowthDecision::new(plan, done, &reliable_profiles(&machines));
                    text += &format!("; {decision}");
                    if matches!(decision, GrowthDecision::Grow(_)) {
                        has_better = true;
                    } else if announced.replace(decision) != Some(decision) {
                        self.leader.announce(&decision.to_string());
                    }
                }
                self.leader.set_placement(&(text + &describe_unreliable(&machines)));
            }
            if self.leader.tainted_after().is_some() {
                self.leader.interrupt();
            }
            let has_detour = detours.next(demand, &machines, placed).is_some();
            self.stop.set_replacement(has_better || has_detour);
        }
    }
}

impl Demand {
    /// How often the model has grown.
    fn size(&self) -> usize {
        let size = self.spool.as_ref().and_then(|spool| {
            let order = spool.training_order().ok()??;
            let last = || Some(spool.history().closed(order.open.checked_sub(1)?).ok()??.plan.size);
            order.assignments.get(&order.open).map(|work| work.plan.size).or_else(last)
        });
        size.map_or(0, usize::from).min(self.sizes.0.len() - 1)
    }

    /// Those of the `machines` that may train the model at this `size`.
    fn usable(&self, machines: &[Candidate], size: usize) -> Vec<Candidate> {
        without_unreliable(machines, |rest| self.sizes.select_for(rest, size).is_some())
    }

    /// Hands the node the status, and returns it as text.
    fn publish(&self, machines: &[Candidate], placed: &[Candidate], size: usize) -> String {
        let status = self.sizes.status(machines, placed, size);
        // The trainer's own writes report a broken file system.
        if let Some(spool) = self.spool.as_ref().filter(|_| self.is_trainer) {
            _ = spool.write_pool_status(Some(&status));
        }
        describe(&status)
    }
}

pub(super) const POLL_PERIOD: Duration = Duration::from_millis(200);
