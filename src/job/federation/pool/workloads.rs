//! What a pool's leader can run: a run of its own, or the trainer of a federation member.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Instant;

use neuroshard_base::metrics::RunDir;
use neuroshard_base::units::format_bytes;
use neuroshard_data::Manifest;
use neuroshard_diloco::member::{MemberEnding, TrainerRole, TrainingEvent};
use neuroshard_diloco::spool::Spool;
use neuroshard_kernels::ops::Precision;
use neuroshard_node::node::SPOOL;
use neuroshard_node::pool::FileAccess;
use neuroshard_train::checkpoint::{self, Retention, SavedCheckpoint, TensorGroup};
use neuroshard_train::parallel::{HostState, JobShape, Zero};
use neuroshard_train::train::{RunEnding, TrainEvent};

use super::leader::{Demand, PoolLeader};
use super::sizes::ModelSizes;
use super::{Task, TaskKind};
use crate::config::{Devices, Hardware, RunConfig};
use crate::job::federation::agreed::{FederatedJob, with_local_data};
use crate::job::federation::trainer::{MemberEvent, MemberRun, leader_budget_warning};
use crate::job::setup::deadline;
use crate::job::start::{Start, StateSource};
use crate::job::train::open_dataset;
use crate::job::{
    Error, Job, JobConfig, JobEvent, JobOptions, JobOutcome, Rank, ResumeMode, check_gpu_heads,
};

/// The start of a run, with a checkpoint that the leader can serve to its machines.
fn resolve_and_convert(config: &JobConfig) -> Result<Start, Error> {
    let leader = Rank::default();
    let mut start = config.resolve_on(&leader)?;
    start.convert_parent(&leader)?;
    if start.config.model.dims()?.lora.is_some() {
        let dataset = open_dataset(&start)?;
        start.choose_lora_tokens(&leader, &dataset)?;
    }
    Ok(start)
}

impl PoolLeader {
    /// The settings of a run, if a pool can train it. Call this before anyone is invited.
    pub fn check_run(config: &JobConfig) -> Result<RunConfig, Error> {
        let mut start = config.resolve()?;
        derive_for_pool(&mut start)?;
        Ok(start.config)
    }

    /// Trains a run as [`Job`] does, and resumes it from its last checkpoint whenever the machines
    /// change. `None` after a stop request that came between two placements.
    pub fn train(
        &self,
        config: &JobConfig,
        started: Instant,
        mut observer: impl FnMut(JobEvent<'_>),
    ) -> Result<Option<JobOutcome>, Error> {
        let mut config = config.clone();
        let checkpoints = RunDir::new(&config.run_dir()?).checkpoints();
        let retention = Cell::new(Retention::newest(0));
        let run = RunDir::new(&config.run_dir()?);
        let mut first: Option<Start> = None;
        let demand = || {
            self.discard_tainted(&checkpoints, retention.get())?;
            // Until the run has begun, each placement uses the same converted model.
            let start = first.take().filter(|_| !run.has_run());
            let start = start.map_or_else(|| resolve_and_convert(&config), Ok);
            config.resume = ResumeMode::IfPresent;
            self.run_demand(first.insert(start?).clone(), started)
        };
        let outcome = self.supervise(demand, |rank, start| {
            let options = JobOptions { rank, stop: self.stop.clone(), started: Some(started) };
            let job = Job::from_start(start, options)?;
            retention.set(job.setup()?.retention());
            let outcome = job.train(|event| {
                if matches!(event, JobEvent::Train(TrainEvent::Saved { .. })) {
                    self.note_progress();
                }
                observer(event);
            })?;
            // Otherwise a machine has joined or is leaving.
            let is_over = outcome.ending == RunEnding::Finished || self.stop.is_requested();
            Ok(is_over.then_some(outcome))
        })?;
        if outcome.as_ref().is_some_and(JobOutcome::is_finished) {
            self.leader.finish(None);
        }
        Ok(outcome)
    }

    /// Sets aside the checkpoints that a failed probe has put in doubt.
    fn discard_tainted(&self, checkpoints: &Path, retention: Retention) -> Result<(), Error> {
        if let Some(verified) = self.leader.tainted_after() {
            let step = retention.roll_back(checkpoints, verified)?;
            self.leader.announce(&match step <= verified {
                true => format!("rolling back to step {step}"),
                false => format!("warning: even the oldest checkpoint, {step}, may have errors"),
            });
            self.leader.clear_taint(verified);
        }
        Ok(())
    }

    /// Derives the settings that the other machines cannot.
    fn run_demand(&self, mut start: Start, started: Instant) -> Result<(Demand, Start), Error> {
        derive_for_pool(&mut start)?;
        let dataset = open_dataset(&start)?;
        let plan = start.plan(&start.config, &dataset)?;
        if self.local.kernels.is_gpu() {
            check_gpu_heads(plan.precision, plan.dims.head_dim)?;
        }
        warn_of_traffic(&plan.job_shape());
        let config = &start.config;
        let source = start.source();
        let checkpoints = RunDir::new(&config.run.dir).checkpoints();
        let mut readable = data_files(config)?;
        readable.push(checkpoints.clone());
        readable.push(RunDir::new(&config.run.dir).lora_base());
        if let StateSource::Parent(path) = &source {
            readable.extend(checkpoint_files(path)?);
        }
        let access = FileAccess { readable, checkpoints: Some(checkpoints) };
        access.check_links()?;
        let demand = Demand {
            task: Task::new(config, TaskKind::Run(source)),
            sizes: ModelSizes(vec![plan.job_shape()]),
            access,
            spool: None,
            is_trainer: true,
            deadline: deadline(config.train.wall_clock_s, started),
        };
        Ok((demand, start))
    }

    /// Trains and audits for a member as [`MemberRun::run`] does, and begins a new span whenever
    /// the machines change.
    pub fn train_member(
        &self,
        member: &MemberRun,
        report: &mut dyn FnMut(MemberEvent<'_>),
    ) -> Result<MemberEnding, Error> {
        if member.private_text.is_some() {
            return Err(Error::invalid("--private-text", NO_PRIVACY));
        }
        let mut member = MemberRun { config: for_pool(&member.config)?, ..member.clone() };
        self.warn_of_disputes(&member);
        let spool = Spool::open(&member.dir.join(SPOOL))?;
        if let Err(ending) = member.await_node(&spool, &Rank::default(), report)? {
            return Ok(ending);
        }
        let config = &mut member.config;
        if config.given.insert("data.dir".into()) {
            config.data.dir = with_local_data(&member.genesis, spool.history())?.data.dir;
        }
        let demand = || {
            // A new span starts from the public outer state, but a replay would resume.
            if self.leader.tainted_after().is_some() {
                for order in spool.pending_audits()? {
                    neuroshard_base::files::remove_dir(&spool.replay_dir(&order))?;
                }
                neuroshard_base::files::remove_dir(&spool.check_replay_dir())?;
                self.leader.clear_taint(0);
            }
            Ok((member_demand(&member, &spool)?, ()))
        };
        let ending = self.supervise(demand, |rank, ()| {
            let ending = member.run(&rank, &mut |event| {
                if matches!(
                    event,
                    MemberEvent::Training(
                        TrainingEvent::Round { .. }
                            | TrainingEvent::Audited { .. }
                            | TrainingEvent::Checked(_)
                    )
                ) {
                    self.note_progress();
                }
                report(event);
            })?;
            let is_over = !matches!(ending, MemberEnding::Stopped(_)) || self.stop.is_requested();
            Ok(is_over.then_some(ending))
        })?;
        if matches!(ending, Some(MemberEnding::Finished | MemberEnding::NoMember)) {
            self.leader.finish(None);
        }
        Ok(ending.unwrap_or(MemberEnding::Stopped(self.stop.reasons())))
    }

    /// No placement can make room for a dispute, since the leader first releases its layers anyway.
    fn warn_of_disputes(&self, member: &MemberRun) {
        let budget = self.local.offer.budget;
        let host_bytes = budget.host_bytes.unwrap_or(budget.bytes);
        if let Ok(plan) = member.genesis.member_plan(0)
            && let Some(warning) = leader_budget_warning(&plan, host_bytes)
        {
            tracing::warn!("{warning}");
        }
    }
}

/// Derives the defaults of a run on a pool, and refuses the settings that a pool cannot follow.
fn derive_for_pool(start: &mut Start) -> Result<(), Error> {
    // Any kind of device may join.
    start
        .derive(Hardware { is_pool: true, devices: Devices::Mixed, ..Hardware::default() }, None)?;
    start.new_run = None;
    start.config = for_pool(&start.config)?;
    if start.config.numerics.precision() != Precision::Grid {
        let remedy = start.how_to_train_in_grid();
        let reason = format!("a pool needs grid, which all its devices compute alike; {remedy}");
        return Err(Error::invalid("numerics.profile", reason));
    }
    Ok(())
}

fn member_demand(member: &MemberRun, spool: &Spool) -> Result<Demand, Error> {
    let MemberRun { dir, genesis, config, role, idle, started, .. } = member;
    let federated = FederatedJob::with_settings(genesis, config)?;
    let bytes_per_parameter = genesis.outer_bytes_from(spool.history().source()?)?;
    let host_state = HostState::StageOuterState(bytes_per_parameter);
    let job = |size| Ok(JobShape { host_state, ..federated.plan_at(genesis, size)?.job_shape() });
    let sizes = (0..=genesis.federation.max_growths.unwrap_or(0)).map(job);
    let sizes = ModelSizes(sizes.collect::<Result<_, Error>>()?);
    warn_of_traffic(&sizes.0[0]);
    let mut readable = data_files(config)?;
    readable.push(spool.history().dir().to_owned());
    let dir = dir.clone();
    // For the checkpoints of replays.
    readable.push(spool.audits_dir());
    let access = FileAccess { readable, checkpoints: Some(spool.audits_dir()) };
    access.check_links()?;
    let genesis = Box::new(genesis.clone());
    let idle = *idle;
    // An auditor has no patience for idling, but must wait for its machines if it has work.
    let has_orders = *role == TrainerRole::Auditor
        && (spool.has_disputes()?
            || !spool.pending_audits()?.is_empty()
            || spool.pending_check()?.is_some());
    let idle_end = idle.filter(|_| !has_orders).and_then(|idle| Instant::now().checked_add(idle));
    let kind = TaskKind::Member { dir, genesis, is_auditor: *role == TrainerRole::Auditor, idle };
    Ok(Demand {
        task: Task::new(config, kind),
        sizes,
        access,
        spool: Some(spool.clone()),
        is_trainer: *role == TrainerRole::Trainer,
        deadline: idle_end.into_iter().chain(deadline(config.train.wall_clock_s, *started)).min(),
    })
}

/// `config` without the layout of a cluster, because a pool chooses its own.
fn for_pool(config: &RunConfig) -> Result<RunConfig, Error> {
    if config.privacy.is_on() {
        return Err(Error::invalid("privacy.epsilon", NO_PRIVACY));
    }
    let layout = ["parallel.stages", "parallel.memory_gib"];
    if let Some(key) = layout.into_iter().find(|key| config.given.contains(*key)) {
        return Err(Error::invalid(key, "a pool chooses its stages; limit memory with --memory"));
    }
    let mut config = config.clone();
    let parallel = &mut config.parallel;
    parallel.stages = 1;
    parallel.zero = parallel.zero.min(Zero::Moments);
    parallel.memory_gib.clear();
    Ok(config)
}

/// Not their directories, which may hold anything else, such as keys.
fn data_files(config: &RunConfig) -> Result<Vec<PathBuf>, Error> {
    let mut files = Vec::new();
    for dir in config.data.dirs().chain(config.data.validation.iter().map(PathBuf::as_path)) {
        files.extend(Manifest::load(dir)?.file_names().map(|name| dir.join(name)));
    }
    Ok(files)
}

/// The files of the checkpoint in `dir`, without anything else that came with it.
pub(super) fn checkpoint_files(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    // Opening it rejects names that leave the directory.
    let saved = SavedCheckpoint::open_groups(dir, &[TensorGroup::Weights])?;
    let listed = saved.manifest().files.iter().map(|file| file.name.as_str());
    Ok(listed.chain(checkpoint::FILES).map(|name| dir.join(name)).collect())
}

fn warn_of_traffic(JobShape { dims, .. }: &JobShape) {
    if dims.cut_every == 0 {
        tracing::warn!("without model.cut_every, activations travel with their full precision");
    }
    if dims.tied && dims.lora.is_none() {
        let bytes = format_bytes((8 * dims.vocab * dims.width) as u64);
        tracing::warn!("with model.tied, the first and last stage exchange {bytes} in every step");
    }
}

const NO_PRIVACY: &str = "a pool would send the private text to its machines; train without a pool";
