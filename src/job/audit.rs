//! [`Audit`]: replays segments of a run and compares them with its receipts.

use std::hash::{BuildHasher, RandomState};
use std::ops::{ControlFlow, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs};

use super::{Error, Rank, check_device, open_device, place_layers, plan_for};
use crate::audit::{
    ChosenSegments, DisputedCall, Evidence, FalseCheckpoint, Mismatch, SavedStates, SegmentAudit,
    Segments, TraceDifference, TraceFile, TraceHead, TraceReader, TracedKernels, Tracer,
};
use crate::config::RunConfig;
use crate::crypto::Hash;
use crate::data::{Batch, Dataset, Loader};
use crate::metrics::RunDir;
use crate::ops::Kernels;
use crate::parallel::Mesh;
use crate::train::{Parent, Plan, Receipts, StopReasons, Trainer};
use crate::{audit, backend, files, parallel, train};

/// An audit of a run that was trained with receipts, ready to [`replay`](Self::replay).
#[derive(Debug)]
pub struct Audit {
    pub(crate) receipts: Receipts,
    pub(crate) chosen: ChosenSegments,
    pub(crate) kernels: Arc<dyn Kernels>,
    options: AuditOptions,
    checkpoints: PathBuf,
    plan: Plan,
    loader: Loader,
    mesh: Mesh,
    layers: std::ops::Range<usize>,
}

/// What an [`Audit`] replays, and on what.
#[derive(Clone, Debug, Default)]
pub struct AuditOptions {
    /// The segments to replay. Default: a random one.
    pub segments: Segments,
    /// `section.key=value` for settings that do not affect results, such as `device.kind=cuda`.
    pub overrides: Vec<String>,
    /// The last hash of the receipt log as it was published, to check that the log is that one.
    pub published: Option<Hash>,
    /// Also hashes the results of every operation. Needs a single rank.
    pub trace: Option<TraceMode>,
    /// This rank. Default: a single one.
    pub rank: Rank,
}

/// What an audit does with the hashes of all operations, to find where two machines disagree.
#[derive(Clone, Debug)]
pub enum TraceMode {
    /// Writes them to this file.
    Write(PathBuf),
    /// Compares them with another machine's, and stops at the first difference.
    Compare {
        /// The file that the other machine wrote for the same steps.
        trace: PathBuf,
        /// Where to write the inputs of the first operation that differs (or else of the last
        /// operation), for [`judge`](super::judge()).
        evidence: Option<PathBuf>,
    },
}

/// The result of an audit.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditReport {
    /// The first difference; `None` if everything that was replayed is bitwise identical.
    pub finding: Option<Finding>,
    /// The starting state, as a segment without steps, and then the replayed segments.
    pub segments: Vec<SegmentAudit>,
    /// With [`Segments::All`]: how many steps were skipped for lack of an earlier checkpoint.
    pub unchecked_steps: u64,
}

/// How a run differs from its replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// A segment does not end in the state that its receipt claims.
    Segment(SegmentAudit),
    /// A checkpoint is not the state after its steps.
    Checkpoint(FalseCheckpoint),
    /// An operation has other results than in the other machine's trace.
    Operation(TraceDifference),
}

impl Audit {
    /// Reads the receipts of the run directory `run`, chooses segments, and opens the device and
    /// the dataset. Collective.
    ///
    /// # Errors
    /// [`Error::Audit`] if there are no receipts, they are for other settings, or no checkpoint is
    /// left to start from; others if the device or the dataset is unavailable.
    pub fn open(run: impl AsRef<Path>, options: AuditOptions) -> Result<Self, Error> {
        let (run, rank) = (run.as_ref(), &options.rank);
        let checkpoints = RunDir::new(run).checkpoints();
        // All ranks must choose the same segment.
        let mut random = RandomState::new().hash_one(std::process::id()).to_le_bytes();
        rank.world.broadcast(0, &mut random)?;
        let random = u64::from_le_bytes(random);
        let read = || -> Result<_, Error> {
            let (receipts, own) = read_run(run, options.published)?;
            let chosen = options.segments.choose(&receipts, &checkpoints, &own.train, random)?;
            let config = replay_config(run, own, Default::default(), &options.overrides)?;
            Ok((receipts, chosen, config))
        };
        let (receipts, chosen, mut config) = rank.agree(read())?;
        let mut device = rank.open_device(&config)?;
        let (plan, loader) = rank.agree(open_replay(&config, &receipts))?;
        match rank.agree(check_device(&plan, device.kernels.as_ref())) {
            // A CPU can replay every arithmetic.
            Err(_) if config.device.kind == backend::DeviceKind::Auto => {
                if rank.is_rank_zero() {
                    backend::warn_of_unused_gpu(&"it cannot reproduce this run's arithmetic");
                }
                config.device.kind = backend::DeviceKind::Cpu;
                device = rank.open_device(&config)?;
            }
            checked => checked?,
        }
        let (mesh, kernels) = (rank.connect_mesh(&plan, &device)?.mesh, device.kernels);
        let placement = rank.agree(place_layers(&plan, &mesh, kernels.as_ref()))?;
        let layers = placement.stages[mesh.stage()].clone();
        Ok(Self { receipts, chosen, kernels, options, checkpoints, plan, loader, mesh, layers })
    }

    /// The optimizer steps that will be replayed, counted from 1.
    pub fn steps(&self) -> RangeInclusive<u64> {
        let steps_before = |segment| self.receipts.before(segment).0;
        steps_before(self.chosen.start.segment) + 1..=steps_before(self.chosen.last + 1)
    }

    /// Replays the chosen segments, up to the first difference. Collective.
    ///
    /// # Errors
    /// If a step fails, or a checkpoint, trace or evidence file cannot be used. A difference is not
    /// an error: see [`AuditReport::finding`].
    pub fn replay(&self) -> Result<AuditReport, Error> {
        let from = self.steps().start() - 1;
        let head = TraceHead::new(&self.plan, from);
        let open = |mode| Trace::open(mode, &head, &self.kernels);
        let mut trace =
            self.options.rank.agree(self.options.trace.as_ref().map(open).transpose())?;
        let saved = SavedStates::list(&self.checkpoints)?;
        let traced = trace.as_ref().map(|trace| trace.kernels.clone() as Arc<dyn Kernels>);
        let mut trainer = self.trainer(traced.unwrap_or_else(|| self.kernels.clone()))?;
        let mut finding = None;
        let run_step = |trainer: &mut Trainer, batch: &Batch| -> Result<_, Error> {
            let outcome = match &mut trace {
                Some(trace) => {
                    let outcome = trace.kernels.observe_step(trainer, batch)?;
                    finding = trace.finish_step(outcome.step)?.map(Finding::Operation);
                    outcome
                }
                None => trainer.step(batch, StopReasons::NONE)?,
            };
            if finding.is_none() {
                finding = saved.compare(trainer)?.map(Finding::Checkpoint);
            }
            Ok(if finding.is_none() {
                ControlFlow::Continue(outcome)
            } else {
                ControlFlow::Break(())
            })
        };
        let range = self.chosen.start.segment..=self.chosen.last;
        let segments = audit::replay(&mut trainer, &self.loader, &self.receipts, range, run_step)?;
        drop(trainer);
        if let Some(trace) = trace {
            self.write_evidence(&trace, &head)?;
        }
        let differing = segments.iter().find(|segment| !segment.differences.is_empty());
        let finding = finding.or_else(|| differing.cloned().map(Finding::Segment));
        let is_all = self.options.segments == Segments::All;
        let unchecked_steps = if is_all { from - self.receipts.head.step } else { 0 };
        Ok(AuditReport { finding, segments, unchecked_steps })
    }

    /// A trainer on `kernels` with the state that the replay starts from.
    fn trainer(&self, kernels: Arc<dyn Kernels>) -> Result<Trainer, train::Error> {
        let (plan, mesh, layers) = (&self.plan, &self.mesh, self.layers.clone());
        match &self.chosen.start.checkpoint {
            Some(path) => Trainer::from_checkpoint(kernels, plan, mesh, layers, path),
            None => Trainer::new(kernels, plan, mesh, layers),
        }
    }

    /// Writes the evidence about the operation at which `trace` ended, if it was requested.
    fn write_evidence(&self, trace: &Trace, head: &TraceHead) -> Result<(), Error> {
        let Some(TraceMode::Compare { trace: theirs, evidence: Some(path) }) = &self.options.trace
        else {
            return Ok(());
        };
        let ((step, call), kept) = (trace.last, trace.kernels.observer.take_kept());
        let disputed = DisputedCall { trace: TraceReader::open(theirs, head)?, step, call, kept };
        let (kernels, cpu) = (self.kernels.clone(), open_device(&backend::Config::cpu())?);
        let start = |kernels| self.trainer(kernels);
        Ok(audit::collect_evidence(&start, &self.loader, kernels, cpu, disputed)?.write(path)?)
    }
}

impl AuditReport {
    /// Whether all requested segments were replayed and matched.
    pub fn passed(&self) -> bool {
        self.finding.is_none() && self.unchecked_steps == 0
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
                let (path, parts) = (checkpoint.display(), Mismatch::list(differences));
                write!(f, "{path} is not the state after its steps: {parts}")
            }
            Self::Operation(TraceDifference { step, call, operation, other }) => {
                write!(f, "step {step}, operation {call}: ")?;
                match other.as_deref().unwrap_or("none") {
                    other if other == operation => write!(f, "other results of {operation}"),
                    other => write!(f, "{operation} here, {other} there"),
                }
            }
        }
    }
}

/// Traced kernels, and the file that their hashes are written to or compared with.
struct Trace {
    kernels: Arc<TracedKernels>,
    file: TraceFile,
    /// Step and number of the first operation that differs, or else of the last one so far.
    last: (u64, usize),
}

impl Trace {
    fn open(mode: &TraceMode, head: &TraceHead, kernels: &Arc<dyn Kernels>) -> Result<Self, Error> {
        let file = match mode {
            TraceMode::Write(path) => TraceFile::create(path, head)?,
            TraceMode::Compare { trace, evidence } => {
                evidence.as_deref().map_or(Ok(()), Evidence::make_room)?;
                TraceFile::Compared(TraceReader::open(trace, head)?)
            }
        };
        let kernels = Arc::new(TracedKernels::new(kernels.clone(), Tracer::default()));
        Ok(Self { kernels, file, last: (0, 0) })
    }

    /// Writes or compares the operations of `step`, which has just run.
    fn finish_step(&mut self, step: u64) -> Result<Option<TraceDifference>, Error> {
        let calls = self.kernels.observer.take_calls();
        let found = self.file.add(step, &calls)?;
        self.last = (step, found.as_ref().map_or(calls.len().saturating_sub(1), |at| at.call));
        Ok(found)
    }
}

/// Reads the receipts and the config of the run directory `run`.
pub(super) fn read_run(
    run: &Path,
    published: Option<Hash>,
) -> Result<(Receipts, RunConfig), Error> {
    if !run.is_dir() {
        return Err(audit::Error::NotARun(run.to_owned()).into());
    }
    let receipts = audit::read_receipts(run, published)?;
    if receipts.segments.is_empty() {
        return Err(audit::Error::NoSegments(audit::receipts_file(run)).into());
    }
    let path = RunDir::new(run).config();
    let text = fs::read_to_string(&path).map_err(files::Error::new("read", &path))?;
    let mut config = RunConfig::from_text(&path.display().to_string(), &text, &[])?;
    config.find_inputs(run);
    Ok((receipts, config))
}

/// The run's `own` config, with the auditor's device and parallelism.
pub(super) fn replay_config(
    run: &Path,
    mut own: RunConfig,
    device: backend::Config,
    overrides: &[String],
) -> Result<RunConfig, Error> {
    own.device = device;
    own.parallel = parallel::Config { shards: own.parallel.shards, ..Default::default() };
    let name = RunDir::new(run).config().display().to_string();
    Ok(RunConfig::load_over(&name, &own, |_| true, None, overrides)?)
}

/// Opens the dataset, and checks that `config` describes the job of the receipts.
pub(super) fn open_replay(
    config: &RunConfig,
    receipts: &Receipts,
) -> Result<(Plan, Loader), Error> {
    let dims = config.model.dims()?;
    if let Some(dir) = config.data.dirs().find(|dir| !dir.exists()) {
        let set = if config.data.dir.is_some() { "data.dir=DIR" } else { "data.mixture=[...]" };
        let reason = format!("{} does not exist; pass --set {set}", dir.display());
        return Err(Error::invalid("data.dir", reason));
    }
    let dataset = Arc::new(Dataset::open(&config.data, dims.vocab)?);
    let mut plan = plan_for(config, &dataset)?;
    if let Some(parent) = Parent::from_settings(&receipts.head.plan) {
        plan = plan.with_parent(parent);
    }
    let differences = plan.differences(&receipts.head.plan, receipts.head.plan_hash);
    if !differences.is_empty() {
        return Err(audit::Error::OtherJob(differences).into());
    }
    let loader = plan.loader(dataset)?;
    Ok((plan, loader))
}
