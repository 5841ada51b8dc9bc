//! What a pool's leader can run: a run of its own, or the trainer of a federation member.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Instant;

use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_base::units::format_bytes;
use neuroshard_data::{ChoiceTask, Manifest};
use neuroshard_diloco::member::{MemberEnding, TrainerRole, TrainingEvent};
use neuroshard_diloco::spool::Spool;
use neuroshard_federation::{FederatedJob, MemberEvent, MemberRun, leader_budget_warning};
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{Retention, SavedCheckpoint, TensorGroup};
use neuroshard_node::SPOOL;
use neuroshard_run::config::{Devices, Hardware, RunConfig};
use neuroshard_run::job::{
    Error, Job, JobEvent, JobOptions, JobOutcome, NO_PRIVACY_IN_POOL, PreparationLevel, Rank,
    Request, ResolvedJob, check_gpu_heads, deadline, for_pool, with_local_data,
};
use neuroshard_train::parallel::{HostState, JobShape};
use neuroshard_train::{FaultPolicy, RunEnding, TrainEvent, settle_growth};

use super::growth::check_can_grow;
use super::leader::{Demand, PoolLeader};
use super::sizes::ModelSizes;
use super::{Task, TaskKind};
use crate::network::FileAccess;

impl PoolLeader {
    /// Resolves a run for a pool, with a checkpoint that the leader can serve to its machines. Call
    /// this before anyone is invited.
    pub fn resolve(request: &Request) -> Result<ResolvedJob, Error> {
        // Any kind of device may join.
        let hardware = Hardware { is_pool: true, devices: Devices::Mixed, ..Hardware::default() };
        // An invalid directory is reported with the other settings.
        if let Ok(dir) = request.run_dir() {
            settle_growth(&RunDir::new(&dir))?;
        }
        let inputs = request.find_inputs(PreparationLevel::Everything)?;
        if request.grow {
            check_can_grow(&inputs.config)?;
        }
        inputs.resolve(hardware)
    }

    /// Trains a run as [`Job`] does, and resumes it from its last checkpoint whenever the machines
    /// change. With [`Request::grow`], the model may grow then. `None` after a stop request that
    /// came between two placements.
    pub fn train(
        &self,
        first: ResolvedJob,
        started: Instant,
        mut observer: impl FnMut(JobEvent<'_>),
    ) -> Result<Option<JobOutcome>, Error> {
        let run = RunDir::new(&first.config.run.dir);
        let retention = Cell::new(Retention::newest(0));
        let resumption = first.pinned_request().restartable();
        let mut first = Some(first);
        let demand = || {
            self.discard_tainted(&run.checkpoints(), retention.get())?;
            // Until the run has begun, each placement uses the same converted model.
            let mut job = match first.take() {
                Some(job) if job.is_new() && !run.has_run() => job,
                _ => Self::resolve(&resumption)?,
            };
            if resumption.grow {
                job = self.grow_if_due(job, &resumption)?;
            }
            first = Some(job.clone());
            Ok((self.run_demand(&job, started)?, job))
        };
        let outcome = self.supervise(demand, |rank, job| {
            let options = JobOptions { rank, stop: self.stop.clone(), started: Some(started) };
            let job = open_job(job, options)?;
            retention.set(job.setup()?.retention());
            let outcome = job.train(|event| {
                match event {
                    JobEvent::Train(TrainEvent::Saved { .. }) => self.note_progress(),
                    JobEvent::Train(TrainEvent::Step(record)) => {
                        self.steps_done.store(record.step, Ordering::Relaxed);
                    }
                    _ => {}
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

    /// What a formation needs to train `job`.
    fn run_demand(&self, job: &ResolvedJob, started: Instant) -> Result<Demand, Error> {
        let plan = job.plan()?;
        if self.local.kernels.is_gpu() {
            check_gpu_heads(plan.precision, plan.dims.head_dim)?;
        }
        warn_of_traffic(&plan.job_shape());
        let config = &job.config;
        let checkpoints = RunDir::new(&config.run.dir).checkpoints();
        let mut readable = data_files(config)?;
        readable.push(checkpoints.clone());
        readable.push(RunDir::new(&config.run.dir).lora_base());
        if let Some(path) = job.parent_checkpoint() {
            readable.extend(checkpoint_files(path)?);
        }
        let access = FileAccess { readable, checkpoints: Some(checkpoints) };
        access.check_links()?;
        Ok(Demand {
            task: Task::new(config, TaskKind::Run(Box::new(job.clone()))),
            sizes: ModelSizes(vec![plan.job_shape()]),
            growing: job.pinned_request().grow.then_some(plan),
            access,
            spool: None,
            is_trainer: true,
            deadline: deadline(config.train.wall_clock_s, started),
        })
    }

    /// Trains and audits for a member as [`MemberRun::run`] does, and begins a new span whenever
    /// the machines change.
    pub fn train_member(
        &self,
        member: &MemberRun,
        report: &mut dyn FnMut(MemberEvent<'_>),
    ) -> Result<MemberEnding, Error> {
        if member.private_text.is_some() {
            return Err(Error::invalid(&named("private_text"), NO_PRIVACY_IN_POOL));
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

/// Opens this machine's part of a run that the leader has resolved. Collective.
pub(super) fn open_job(job: ResolvedJob, options: JobOptions) -> Result<Job, Error> {
    let rank = &options.rank;
    let device = rank.select_device(&job.config)?;
    let head_dim = job.config.model.dims()?.head_dim;
    let check_heads = || check_gpu_heads(job.config.numerics.profile, head_dim);
    rank.agree(device.kernels.is_gpu().then(check_heads).transpose())?;
    // Its checkpoints cross the internet.
    let policy = FaultPolicy { can_replace_machines: true, saves_twice: true };
    Job::from_resolved(job, device, policy, options)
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
    let genesis = genesis.to_toml();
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
        growing: None,
        access,
        spool: Some(spool.clone()),
        is_trainer: *role == TrainerRole::Trainer,
        deadline: idle_end.into_iter().chain(deadline(config.train.wall_clock_s, *started)).min(),
    })
}

/// Not their directories, which may hold anything else, such as keys.
fn data_files(config: &RunConfig) -> Result<Vec<PathBuf>, Error> {
    let mut files = Vec::new();
    for dir in config.data.dirs().chain(config.data.validation.iter().map(PathBuf::as_path)) {
        if let Some(task) = ChoiceTask::stored_file(dir) {
            files.push(task);
            continue;
        }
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
