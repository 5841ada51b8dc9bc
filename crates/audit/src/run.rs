//! [`RunAudit`]: replays segments of a run and compares them with its receipts.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::ops::{ControlFlow, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use neuroshard_collective as collective;
use neuroshard_data::{Dataset, Loader};
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::{DeviceType, Kernels};
use neuroshard_run::config::{Devices, RunConfig};
use neuroshard_run::job::{
    Error, Rank, StoredModel, attachments, check_plan, checkpoints_directory, newest_checkpoint,
    place_layers, plan_for, read_stored_config, restore_stories,
};
use neuroshard_train::parallel::Mesh;
use neuroshard_train::provenance::Stage;
use neuroshard_train::run_audit::{
    ChosenSegments, FalseCheckpoint, Mismatch, ReplayStart, SavedStates, SegmentAudit, Segments,
};
use neuroshard_train::{
    Plan, RunSetup, SegmentReceiptLog, StartMode, StopReasons, StopSignal, Trainer,
    check_arithmetic, start_trainer,
};
use neuroshard_train::{parallel, run_audit};

use super::claimed_job::{ClaimedJob, steps_before_receipts};
use super::{AuditReport, AuditSubject};

/// An audit of a run, ready to [`replay`](Self::replay).
#[derive(Debug)]
pub struct RunAudit {
    #[doc(hidden)]
    pub receipts: SegmentReceiptLog,
    chosen: ChosenSegments,
    #[doc(hidden)]
    pub kernels: Arc<dyn Kernels>,
    options: RunAuditOptions,
    config: RunConfig,
    run: RunDir,
    checkpoints: PathBuf,
    plan: Plan,
    loader: Loader,
    mesh: Mesh,
    layers: std::ops::Range<usize>,
    weight_cache_bytes: u64,
}

/// What a [`RunAudit`] replays, and on what.
#[derive(Clone, Debug, Default)]
pub struct RunAuditOptions {
    /// The segments to replay. Default: all.
    pub segments: Segments,
    /// `section.key=value` for settings that do not affect results, such as `device.kind=cuda`.
    pub overrides: Vec<String>,
    /// The last hash of the receipt log as it was published, to check that the log is that one.
    pub published: Option<Hash>,
    /// The rank that this thread or process runs. Default: the only rank of a single-rank job.
    pub rank: Rank,
}

/// How a run differs from its replay.
#[derive(Debug)]
enum Finding {
    /// A segment does not end in the state that its receipt claims.
    Segment(SegmentAudit),
    /// A checkpoint is not the state after its steps, or has other settings or another tokenizer.
    Checkpoint(FalseCheckpoint),
}

impl RunAudit {
    /// Reads the receipts of the run directory `run`, chooses segments, and opens the device and
    /// the dataset. Collective.
    ///
    /// # Errors
    /// [`Error::RunAudit`] if there are no receipts, they are for other settings, or no checkpoint
    /// is left to start from; others if the device or the dataset is unavailable.
    pub fn open(run: impl AsRef<Path>, options: RunAuditOptions) -> Result<Self, Error> {
        let run = run.as_ref();
        let rank = &options.rank;
        let checkpoints = rank.agree(checkpoints_directory(run).map_err(Error::from))?;
        // All ranks must choose the same segment.
        let mut random = RandomState::new().hash_one(std::process::id()).to_le_bytes();
        rank.world.broadcast(0, &mut random)?;
        let random = u64::from_le_bytes(random);
        let read = || -> Result<_, Error> {
            let (receipts, own) = read_run(run, options.published)?;
            let chosen = options.segments.choose(&receipts, &checkpoints, &own.train, random)?;
            let config = replay_config(run, own, &options.overrides)?;
            Ok((receipts, chosen, config))
        };
        let (receipts, chosen, config) = rank.agree(read())?;
        let audit = Self::on_devices(config, receipts, chosen, options)?;
        Ok(Self { run: RunDir::new(run), checkpoints, ..audit })
    }

    /// An audit of a run that has no files, to [`retrain`](Self::retrain) it. `config` is the text
    /// of its settings. Collective.
    pub(super) fn from_log(
        config: &str,
        receipts: SegmentReceiptLog,
        options: RunAuditOptions,
    ) -> Result<Self, Error> {
        let own = RunConfig::from_text("the manifest's settings", config, &[])?;
        let dir = own.run.dir.clone();
        let mut config = replay_config(&dir, own, &options.overrides)?;
        config.run.dir = dir;
        let start = ReplayStart { segment: 0, checkpoint: None };
        let last = receipts.segments.len().saturating_sub(1);
        Self::on_devices(
            config,
            receipts,
            ChosenSegments { start, last, candidates: None },
            options,
        )
    }

    fn on_devices(
        mut config: RunConfig,
        receipts: SegmentReceiptLog,
        chosen: ChosenSegments,
        options: RunAuditOptions,
    ) -> Result<Self, Error> {
        let rank = &options.rank;
        if !config.numerics.profile.runs_on(DeviceType::Gpu)
            && config.device.kind == backend::DeviceKind::Auto
        {
            config.device.kind = backend::DeviceKind::Cpu;
        }
        let mut device = rank.open_device(&config)?;
        let (plan, loader) = rank.agree(open_replay(&config, &receipts))?;
        let devices = Devices::gather(rank, device.kernels.as_ref())?;
        match rank.agree(check_plan(&plan, devices, "ask its author for a run in grid")) {
            // CPUs have kernels for larger heads.
            Err(_)
                if config.device.kind == backend::DeviceKind::Auto
                    && config.numerics.profile.runs_on(DeviceType::Cpu) =>
            {
                if rank.is_rank_zero() {
                    backend::warn_of_unused_gpu(&"it has no kernels for this model's heads");
                }
                config.device.kind = backend::DeviceKind::Cpu;
                device = rank.open_device(&config)?;
            }
            checked => checked?,
        }
        let mesh = rank.connect_mesh(&plan, &device)?.mesh;
        let kernels = device.kernels;
        let placement = rank.agree(place_layers(&plan, &mesh, kernels.as_ref()))?;
        let layers = placement.stages[mesh.stage()].clone();
        Ok(Self {
            weight_cache_bytes: placement.weight_cache[mesh.stage()],
            receipts,
            chosen,
            kernels,
            options,
            run: RunDir::new(&config.run.dir),
            checkpoints: RunDir::new(&config.run.dir).checkpoints(),
            config,
            plan,
            loader,
            mesh,
            layers,
        })
    }

    /// The run's settings, with this machine's device and parallelism.
    pub fn config(&self) -> &RunConfig {
        &self.config
    }

    /// The optimizer steps that will be replayed, counted from 1.
    pub fn steps(&self) -> RangeInclusive<u64> {
        let steps_before = |segment| self.receipts.before(segment).0;
        steps_before(self.chosen.start.segment) + 1..=steps_before(self.chosen.last + 1)
    }

    /// What will be replayed, and what the receipts do not cover: the report before the replay.
    pub fn describe(&self) -> AuditReport {
        let Self { receipts, chosen, .. } = self;
        let mut report = AuditReport::new(AuditSubject::Steps);
        let all = receipts.segments.len();
        let path = self.run.receipts();
        let end = receipts.before(all).0;
        let segments = neuroshard_page::count(all as u64, "segment");
        report.fact("receipts", format!("{}: {segments} up to step {end}", path.display()));
        if let Some(before) = steps_before_receipts(receipts, self.config.run.parent.as_deref()) {
            report.fact("before", before);
        }
        if let Some(count) = chosen.candidates.filter(|count| *count < all) {
            report.fact("sampled", format!("from those near a checkpoint: {count} of {all}"));
        }
        match &chosen.start.checkpoint {
            Some(path) => report.fact("from", path.display().to_string()),
            None => report.fact("from", "the initial weights, which follow from the seed"),
        }
        let steps = describe_steps(self.steps());
        report.fact("replaying", format!("{steps} on {}", self.kernels.describe()));
        report
    }

    /// Replays the chosen segments, up to the first difference. Collective.
    ///
    /// # Errors
    /// If a step fails, or a checkpoint cannot be used. A difference is not an error: see
    /// [`AuditReport::verdict`].
    pub fn replay(&self) -> Result<AuditReport, Error> {
        let saved = SavedStates::list(&self.checkpoints)?;
        let mut trainer = self.trainer()?;
        let mut finding = None;
        let run_step = |trainer: &mut Trainer| -> Result<_, Error> {
            let outcome = trainer.next_step(&self.loader, StopReasons::NONE)?;
            finding = saved.compare(trainer)?.map(Finding::Checkpoint);
            Ok(if finding.is_none() {
                ControlFlow::Continue(outcome)
            } else {
                ControlFlow::Break(())
            })
        };
        let range = self.chosen.start.segment..self.chosen.last + 1;
        let segments = run_audit::replay(&mut trainer, &self.receipts, range, run_step)?;
        let differing = segments.into_iter().find(|segment| !segment.differences.is_empty());
        let mut report = self.describe();
        self.report_steps(self.steps(), finding.or(differing.map(Finding::Segment)), &mut report);
        if !report.passed() {
            return Ok(report);
        }
        let all =
            self.receipts.head.step + 1..=self.receipts.before(self.receipts.segments.len()).0;
        if all != self.steps() && self.options.segments == Segments::All {
            let skipped = describe_steps(*all.start()..=self.steps().start() - 1);
            let why = "there is no checkpoint before them. The audit of an export needs none";
            report.not_checked(skipped, why, None);
        } else if all != self.steps() {
            report.spot_check(&describe_steps(all));
        }
        self.compare_checkpoints(&mut report)?;
        Ok(report)
    }

    /// Replays `stage` from its very beginning, the checkpoint `parent` or random weights, up to
    /// its last step. If the steps are equal, it writes a checkpoint of that step, and returns
    /// true. Collective.
    pub(super) fn retrain(
        &self,
        parent: Option<&Path>,
        stage: &Stage,
        report: &mut AuditReport,
    ) -> Result<bool, Error> {
        let mut setup = self.setup(parent)?;
        let mut trainer = start_trainer(&mut setup)?;
        // The log may begin after the first step, and end before the exported one.
        self.train_until(&mut trainer, self.receipts.head.step)?;
        let run_step = |trainer: &mut Trainer| {
            trainer.next_step(&self.loader, StopReasons::NONE).map(ControlFlow::Continue)
        };
        let all = 0..self.receipts.segments.len();
        let mut segments = run_audit::replay(&mut trainer, &self.receipts, all, run_step)?;
        if segments.iter().all(|segment| segment.differences.is_empty()) {
            let from = trainer.steps_done();
            self.train_until(&mut trainer, stage.step)?;
            let differences = Mismatch::between(&trainer.state_roots()?, &stage.state);
            segments.push(SegmentAudit { from, to: stage.step, differences });
        }
        let finding = segments.pop().filter(|it| !it.differences.is_empty()).map(Finding::Segment);
        let is_equal = finding.is_none();
        self.report_steps(stage.first_step().saturating_add(1)..=stage.step, finding, report);
        if is_equal {
            trainer.write_checkpoint(&self.checkpoints, &setup.config, &setup.attachments)?;
        }
        Ok(is_equal)
    }

    fn train_until(&self, trainer: &mut Trainer, step: u64) -> Result<(), Error> {
        while trainer.steps_done() < step {
            trainer.next_step(&self.loader, StopReasons::NONE)?;
        }
        Ok(())
    }

    fn setup<'a>(&'a self, parent: Option<&'a Path>) -> Result<RunSetup<'a>, Error> {
        Ok(RunSetup {
            plan: &self.plan,
            kernels: self.kernels.clone(),
            mesh: self.mesh.clone(),
            layers: self.layers.clone(),
            weight_cache_bytes: self.weight_cache_bytes,
            loader: &self.loader,
            validation: &[],
            dir: self.run.clone(),
            config: self.config.to_toml()?,
            metrics: self.config.metrics.clone(),
            attachments: attachments(self.loader.dataset()),
            start: parent.map_or(StartMode::New, StartMode::From),
            has_random_start: parent.is_none(),
            peak_flops: None,
            stop: StopSignal::new(),
            deadline: None,
            policy: Default::default(),
            readers: Default::default(),
        })
    }

    fn report_steps(
        &self,
        steps: RangeInclusive<u64>,
        finding: Option<Finding>,
        report: &mut AuditReport,
    ) {
        let what = describe_steps(steps);
        match finding {
            None => report.equal(what),
            // An honest run differs on another kind of GPU, and must not be accused for that.
            Some(finding) if !self.config.numerics.profile.is_exact() => {
                let why = "In bf16, that shows a fault only on the run's kind of GPU";
                report.not_checked(what, format!("{finding}. {why}"), None);
            }
            Some(finding) => report.different(what, finding.to_string()),
        }
    }

    /// Compares every checkpoint with the receipts, because any of them may be the one that is
    /// used. Collective.
    fn compare_checkpoints(&self, report: &mut AuditReport) -> Result<(), Error> {
        let world = self.options.rank.world.as_ref();
        let job = ClaimedJob::new(&self.receipts, Some(self.loader.dataset()));
        let last = self.receipts.before(self.receipts.segments.len()).0;
        let list = || checkpoint::list_steps(&self.checkpoints);
        let mut of_newest = Vec::new();
        for step in collective::run_on_rank_zero(world, list)? {
            let path = checkpoint::path_for_step(&self.checkpoints, step);
            let Ok(saved) = SavedCheckpoint::open_on_all_ranks(&path, world) else {
                self.report_uncovered(&path, "it cannot be read", report);
                continue;
            };
            let differences = job.compare(&saved, step);
            if !differences.is_empty() {
                let found = FalseCheckpoint { checkpoint: path, differences };
                report.different("the checkpoints", Finding::Checkpoint(found).to_string());
                return Ok(());
            } else if step > last && self.options.published.is_some() {
                let reason = "is later than the last receipt, so the hash does not cover it";
                let reason = format!("{} {reason}; move it elsewhere", path.display());
                return Err(Error::invalid(&named("published"), reason));
            } else if !job.has_receipt(step) && !self.steps().contains(&step) {
                self.report_uncovered(&path, "it has no receipt", report);
            }
            of_newest = job.unchecked_parts();
        }
        for part in of_newest {
            report.limit(format!("The audit leaves out {part}."));
        }
        Ok(())
    }

    /// A spot check claims nothing about such a `checkpoint`, but an audit of everything does.
    fn report_uncovered(&self, checkpoint: &Path, why: &str, report: &mut AuditReport) {
        if self.options.segments == Segments::All {
            report.not_checked(checkpoint.display().to_string(), why, None);
        } else {
            report.limit(format!("The audit leaves out {}: {why}.", checkpoint.display()));
        }
    }

    /// A trainer with the state that the replay starts from.
    fn trainer(&self) -> Result<Trainer, Error> {
        let kernels = self.kernels.clone();
        let plan = &self.plan;
        let mesh = &self.mesh;
        let layers = self.layers.clone();
        let mut trainer = match &self.chosen.start.checkpoint {
            Some(path) => Trainer::from_checkpoint(kernels, plan, mesh, layers, path),
            None => Trainer::new(kernels, plan, mesh, layers),
        }?;
        self.options.rank.agree(trainer.load_base_of_run(&self.run))?;
        self.options.rank.agree(trainer.cache_weights(self.weight_cache_bytes))?;
        Ok(trainer)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Segment(SegmentAudit { from, to, differences }) => {
                let parts = Mismatch::list(differences);
                if from == to {
                    return write!(f, "the state after step {to} is not the claimed one: {parts}");
                }
                write!(f, "steps {} to {to} do not lead to the claimed state: {parts}", from + 1)
            }
            Self::Checkpoint(FalseCheckpoint { checkpoint, differences }) => {
                let path = checkpoint.display();
                let parts = Mismatch::list(differences);
                match differences.first() {
                    Some(Mismatch::Setting(_) | Mismatch::Tokenizer) => {
                        write!(f, "{path} is not the model that the receipts describe: {parts}")
                    }
                    _ => write!(f, "{path} is not the state after its steps: {parts}"),
                }
            }
        }
    }
}

/// Names `steps`. A model that is exported before its first step has none.
pub(super) fn describe_steps(steps: RangeInclusive<u64>) -> String {
    if steps.is_empty() {
        return "the first state".to_owned();
    }
    format!("steps {} to {}", steps.start(), steps.end())
}

/// Reads the receipts and the config of the run directory `run`.
fn read_run(run: &Path, published: Option<Hash>) -> Result<(SegmentReceiptLog, RunConfig), Error> {
    if !run.is_dir() || !matches!(StoredModel::find(run)?, None | Some(StoredModel::Run(_))) {
        return Err(run_audit::Error::NotARun(run.to_owned()).into());
    }
    let receipts = run_audit::read_segment_receipts(run, published)?;
    if receipts.segments.is_empty() {
        return Err(run_audit::Error::NoSegments(run_audit::segment_receipts_file(run)).into());
    }
    let newest = newest_checkpoint(run)?.map(|(_, manifest)| manifest);
    let mut config = read_stored_config(&RunDir::new(run), newest.as_ref())?;
    config.find_inputs(run);
    Ok((receipts, config))
}

/// The run's `own` config, with the auditor's device and parallelism.
fn replay_config(run: &Path, mut own: RunConfig, overrides: &[String]) -> Result<RunConfig, Error> {
    own.device = backend::Config::default();
    own.parallel = parallel::Config { shards: own.parallel.shards, ..Default::default() };
    let name = RunDir::new(run).config().display().to_string();
    let mut config = RunConfig::load_over(&name, &own, |_| true, None, overrides)?;
    restore_stories(&mut config.data, &config.model, &config.train, run)?;
    Ok(config)
}

/// Opens the dataset, and checks that `config` describes the job of the receipts.
fn open_replay(config: &RunConfig, receipts: &SegmentReceiptLog) -> Result<(Plan, Loader), Error> {
    check_arithmetic(&receipts.head.plan).map_err(|it| it.diagnose().at("the run's arithmetic"))?;
    if let Some(dir) = config.data.dirs().find(|dir| !dir.exists()) {
        let set = match config.data.dir {
            Some(_) => named("data.dir").with("DIR"),
            None => named("data.mixture").with(quote("[...]")),
        };
        let reason = format!("{} does not exist; pass {set}", dir.display());
        return Err(Error::invalid("data.dir", reason));
    }
    let dataset = Arc::new(Dataset::open(&config.data)?);
    let plan = plan_for(config, &dataset)?.with_start_in(&receipts.head.plan);
    let differences = plan.differences(&receipts.head.plan, receipts.head.plan_hash);
    if !differences.is_empty() {
        return Err(run_audit::Error::OtherJob(differences).into());
    }
    let loader = plan.loader(dataset)?;
    Ok((plan, loader))
}
