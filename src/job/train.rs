//! [`Job`]: opens a run and trains it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files::Storage;
use neuroshard_base::metrics::{RunDir, SourceEvalRecord};
use neuroshard_data::{
    Corpus, Dataset, Loader, PASSAGE, RepeatedText, ValidationSet, open_validation_sets,
};
use neuroshard_train::checkpoint::SavedCheckpoint;
use neuroshard_train::defaults::Explanation;
use neuroshard_train::parallel::{HostState, Placement};
use neuroshard_train::train::{
    AnswerEndings, Evaluation, Plan, RunEnding, RunOutcome, RunSetup, StopReasons, StopSignal,
    TrainEvent,
};
use neuroshard_train::{collective, train};

use super::little_data::warn_of_little_data;
use super::model::check_tokenizer_of;
use super::ranks::{PeakMemory, RankDevice};
use super::sample::SampleRecorder;
use super::start::Start;
use super::{
    AuditReport, Error, JobConfig, Rank, RankMesh, RunAudit, RunAuditOptions, attachments,
    check_plan, check_vocab, deadline, place_layers,
};
use crate::config::{Devices, Hardware, RunConfig};

/// One rank's part of a run, ready to [`train`](Self::train).
///
/// A job writes the same files, bit for bit, as `neuroshard train` with the same settings.
#[derive(Debug)]
pub struct Job {
    options: JobOptions,
    pub(crate) start: Start,
    plan: Plan,
    pub(crate) loader: Loader,
    validation: Vec<ValidationSet>,
    pub(crate) device: RankDevice,
    pub(crate) ranks: RankMesh,
    pub(crate) placement: Placement,
    pub(crate) deadline: Option<Instant>,
}

/// How a [`Job`] runs. None of this affects results.
#[derive(Clone, Debug, Default)]
pub struct JobOptions {
    /// The rank that this thread or process runs. Default: the only rank of a single-rank job.
    pub rank: Rank,
    /// Keep a clone and call [`StopSignal::request`], from any thread or from the observer, to
    /// write a checkpoint and stop. A request on one rank stops all of them.
    pub stop: StopSignal,
    /// The time from which `train.wall_clock_s` counts. Default: when the job is opened.
    pub started: Option<Instant>,
}

/// What [`Job::train`] reports to its observer, on every rank.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum JobEvent<'a> {
    /// Training starts.
    Started(&'a Job),
    /// A step, an evaluation, a checkpoint or a warning.
    Train(TrainEvent<'a>),
    /// What the model writes, every `train.sample_every` steps. Only rank 0 reports it.
    Sample {
        /// The steps done.
        step: u64,
        /// The start of a document or, after training on chats, a reply.
        text: &'a str,
    },
}

/// How a job ended. Except for the sample, it is the same on all ranks.
#[derive(Debug)]
pub struct JobOutcome {
    /// Whether the run finished or was stopped. A stopped run can be resumed.
    pub ending: RunEnding,
    /// The optimizer steps done, including those before a resume.
    pub step: u64,
    /// The training loss of the last step, in nats per token. `None` if this job took no step.
    pub loss: Option<f64>,
    /// This job's last evaluation on held-out data.
    pub evaluation: Option<Evaluation>,
    /// The same for each dataset of a mixture, and each validation set.
    pub source_evaluations: Vec<SourceEvalRecord>,
    /// The hash of the final weights and optimizer state.
    pub state_hash: Hash,
    /// The directory of the last checkpoint.
    pub checkpoint: Option<PathBuf>,
    /// What the model writes now. Only rank 0 has it, if it holds the whole model and no signal has
    /// stopped the run.
    pub sample: Option<String>,
    pub(crate) plan: Plan,
    pub(crate) dataset: Arc<Dataset>,
    /// One entry per process.
    pub(crate) peak_memory: Vec<PeakMemory>,
}

impl Job {
    /// Resolves the settings, opens the device and the dataset, and places the model on the ranks.
    /// Writes nothing but the dataset of raw files, and a temporary copy of a model that must be
    /// converted. Collective: if one rank fails, all do.
    ///
    /// # Errors
    /// [`Error::Config`] or [`Error::InvalidSettings`] for invalid settings; others if the run
    /// directory is not as [`JobConfig::resume`] expects, the device or the dataset is unavailable,
    /// or the model does not fit in memory.
    pub fn open(config: &JobConfig, mut options: JobOptions) -> Result<Self, Error> {
        options.started.get_or_insert_with(Instant::now);
        Self::from_start(config.resolve_on(&options.rank)?, options)
    }

    pub(super) fn from_start(mut start: Start, options: JobOptions) -> Result<Self, Error> {
        let rank = &options.rank;
        let device = rank.select_device(&start.config)?;
        let devices = Devices::gather(rank, device.kernels.as_ref())?;
        let is_gpu_cluster = !rank.is_in_pool() && devices.has_gpus();
        let gpu_free_bytes = device.kernels.memory().map(|memory| memory.free_bytes);
        let ranks = rank.world.size();
        let hardware = Hardware { ranks, is_pool: false, devices, gpu_free_bytes };
        let dataset = rank.agree(open_dataset(&start))?;
        rank.agree(check_privacy(&mut start, &dataset))?;
        start.share_machine(rank)?;
        let derived = start.derive(hardware, Some(&dataset));
        rank.agree(derived.map_err(|error| start.request.name_flags(error)))?;
        // Only now is the profile known.
        let device = rank.verify_device(device, &start.config)?;
        let kernels = device.kernels.as_ref();
        if !rank.is_in_pool() {
            start.convert_parent(rank)?;
            start.choose_lora_tokens(rank, &dataset)?;
        }
        let config = &start.config;

        let planned = if is_gpu_cluster { &config.with_gpu_micro_batch() } else { config };
        let mut plan = rank.agree(start.plan(planned, &dataset))?;
        rank.agree(check_plan(&plan, devices, &start.how_to_train_in_grid()))?;
        if rank.is_rank_zero() {
            start.warn_of_other_gpu(&plan, kernels);
        }
        rank.check_same_job(config, &dataset, &plan)?;
        let validation = open_validation(rank, config, &dataset)?;

        if !rank.is_in_pool() {
            rank.agree(start.check_resumes_on(&plan, ranks))?;
        }
        let ranks = rank.connect_mesh(&plan, &device)?;
        let placement = rank.agree(rank.place_in_pool(&mut plan, HostState::CheckpointCopy))?;
        let place = || rank.agree(place_layers(&plan, &ranks.mesh, kernels));
        let placement = placement.map_or_else(place, Ok)?;
        plan.save_mode = placement.save_mode;
        let loader = plan.loader(dataset)?;
        if rank.is_rank_zero() {
            warn_of_little_data(&start, &plan, &loader);
        }
        let started = options.started.unwrap_or_else(Instant::now);
        let deadline = deadline(plan.train.wall_clock_s, started);
        Ok(Self { options, start, plan, loader, validation, device, ranks, placement, deadline })
    }

    /// The settings in force, including those that follow from the dataset and the ranks.
    pub fn config(&self) -> &RunConfig {
        &self.start.config
    }

    /// Why each derived setting has its value. A resumed run derives nothing.
    pub fn explanations(&self) -> &[Explanation] {
        &self.start.explanations
    }

    /// What was done to the text of each dataset, if the run is new.
    pub fn dataset_reports(&self) -> Vec<super::NamedReport> {
        if self.start.is_new() { super::dataset_reports(self.config()) } else { Vec::new() }
    }

    /// Everything that is derived from the settings: model dimensions, batch sizes, schedule.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Trains until the last step or a stop request, and writes a final checkpoint. Collective.
    ///
    /// # Errors
    /// [`Error::Train`] if the loss is not finite, a file cannot be written, another process is
    /// training the run, or a rank fails. Existing checkpoints stay intact.
    pub fn train(self, mut observer: impl FnMut(JobEvent<'_>)) -> Result<JobOutcome, Error> {
        observer(JobEvent::Started(&self));
        let dir = &self.config().run.dir;
        let dataset = self.loader.dataset();
        let mut samples = (self.options.rank.is_rank_zero())
            .then(|| SampleRecorder::new(&self.plan, dataset, dir, &self.options.stop));
        if let (Some(samples), Some(parent)) = (&mut samples, self.start.parent_checkpoint()) {
            samples.sample_parent(self.device.kernels.as_ref(), parent);
        }
        let mut forward = |event: &TrainEvent<'_>| {
            if let TrainEvent::SampleDue(trainer) = event {
                if let Some(text) = samples.as_mut().and_then(|it| it.sample_if_due(trainer)) {
                    observer(JobEvent::Sample { step: trainer.steps_done(), text: &text });
                }
                return;
            }
            // By its first step, the run has a checkpoint of its own.
            if matches!(event, TrainEvent::Step(_)) {
                self.start.conversion.remove();
            }
            if let (TrainEvent::Saved { .. }, Some(samples)) = (event, &mut samples) {
                samples.record_parent();
            }
            observer(JobEvent::Train(*event));
        };
        // The loop offers its weights after every step, and the recorder decides when to sample.
        let mut plan = self.plan.clone();
        plan.train.sample_every = 1;
        let run = train::run(RunSetup { plan: &plan, ..self.setup()? }, &mut forward)?;
        self.finish(run, samples)
    }

    /// Audits the run in the directory `run`: [`RunAudit::open`], then [`RunAudit::replay`].
    /// Collective.
    ///
    /// # Errors
    /// Those of the two. A difference is not an error: see [`AuditReport::verdict`].
    pub fn audit_run(
        run: impl AsRef<Path>,
        options: RunAuditOptions,
    ) -> Result<AuditReport, Error> {
        RunAudit::open(run, options)?.replay()
    }

    pub(super) fn setup(&self) -> Result<RunSetup<'_>, Error> {
        let Self { plan, loader, start, .. } = self;
        let config = &start.config;
        let kernels = &self.device.kernels;
        let mesh = &self.ranks.mesh;
        Ok(RunSetup {
            plan,
            kernels: kernels.clone(),
            mesh: mesh.clone(),
            layers: self.placement.stages[mesh.stage()].clone(),
            weight_cache_bytes: self.placement.weight_cache[mesh.stage()],
            loader,
            validation: &self.validation,
            dir: RunDir::new(&config.run.dir),
            config: config.with_absolute_paths().to_toml()?,
            metrics: config.metrics.clone(),
            attachments: attachments(loader.dataset()),
            start: start.mode(),
            has_random_start: config.run.parent.is_none(),
            peak_flops: Some(kernels.peak_flops(plan.precision)),
            stop: self.options.stop.clone(),
            deadline: self.deadline,
            can_replace_machines: self.options.rank.can_be_replaced(),
        })
    }

    fn finish(
        &self,
        run: RunOutcome,
        samples: Option<SampleRecorder<'_>>,
    ) -> Result<JobOutcome, Error> {
        let peak_memory = self.options.rank.gather_peak_memory(&self.placement)?;
        let step = run.trainer.steps_done();
        if let Some(evaluation) = run.evaluation
            && run.ending == RunEnding::Finished
            && self.options.rank.is_rank_zero()
        {
            evaluation.endings.warn_if_rare();
        }
        // After a signal there is no time for a sample.
        let is_out_of_time = run.ending == RunEnding::Stopped(StopReasons::TIME_LIMIT);
        let wants_sample =
            run.ending == RunEnding::Finished || is_out_of_time && self.plan.train.sample_every > 0;
        let samples = samples.filter(|_| wants_sample);
        let sample = samples.and_then(|it| it.sample_end(run.trainer, run.checkpoint.as_deref()));
        Ok(JobOutcome {
            ending: run.ending,
            step,
            loss: run.last_loss,
            evaluation: run.evaluation,
            source_evaluations: run.source_evaluations,
            state_hash: run.state_hash,
            checkpoint: run.checkpoint,
            sample,
            plan: self.plan.clone(),
            dataset: self.loader.dataset().clone(),
            peak_memory,
        })
    }
}

impl JobOutcome {
    /// Whether the model ends held-out answers, if this job has finished training it on chats. The
    /// result is in no file of the run, so a private run does not publish it.
    pub fn answer_endings(&self) -> Option<AnswerEndings> {
        let has_chats = self.dataset.corpora().any(|corpus| corpus.manifest().is_masked());
        let has_worked = self.loss.is_some() || self.evaluation.is_some();
        (has_chats && has_worked && self.is_finished())
            .then(|| self.evaluation.unwrap_or_default().endings)
    }

    /// Whether the run reached its last step, as opposed to being stopped.
    pub fn is_finished(&self) -> bool {
        self.ending == RunEnding::Finished
    }
}

/// Opens the dataset, and checks that it suits the model.
pub(super) fn open_dataset(start: &Start) -> Result<Arc<Dataset>, Error> {
    let config = &start.config;
    let vocab = config.model.dims()?.vocab;
    let dataset = Dataset::open(&config.data)?;
    // A pool's leader, which has the checkpoint, checks it for the other machines.
    if let (Some(checkpoint), Some(dir)) = (start.parent_checkpoint(), config.data.first_dir())
        && !matches!(config.data.storage, Storage::Remote(_))
    {
        let saved = match start.conversion.inspect_pending(|it| it.describe()) {
            Some(saved) => saved?,
            None => SavedCheckpoint::open(checkpoint)?,
        };
        check_tokenizer_of(&saved, &dataset, dir)?;
    }
    check_vocab(vocab, &dataset)?;
    Corpus::expect_one_template(dataset.corpora())?;
    neuroshard_data::Recipe::check_mixture(dataset.corpora().map(|it| &it.manifest().recipe))?;
    Ok(Arc::new(dataset))
}

/// Opens the validation sets, which must be the same on all ranks. Collective.
fn open_validation(
    rank: &Rank,
    config: &RunConfig,
    dataset: &Dataset,
) -> Result<Vec<ValidationSet>, Error> {
    let seq_len = config.train.seq_len;
    let sets = rank.agree(open_validation_sets(&config.data, dataset, seq_len))?;
    let trained = dataset.sources().iter().map(|source| &*source.dataset).chain([dataset]);
    let mut unevaluated = trained.filter(|it| it.num_heldout(seq_len).is_ok_and(|n| n == 0));
    if let Some(corpus) = unevaluated.next().map(Dataset::corpus)
        && collective::is_rank_zero()
    {
        tracing::warn!(
            "{} gets no held-out loss: its validation files are shorter than one sequence of \
             {seq_len} tokens; add text to them, or prepare it with --ignore-splits",
            corpus.dir().display()
        );
    }
    for set in &sets {
        let world = rank.world.as_ref();
        let hash = set.dataset.hash();
        let what = "other data in data.validation";
        let remedy = "give all ranks the same files";
        rank.agree(train::check_equal(world, what, remedy, hash.as_bytes()))?;
    }
    Ok(sets)
}

/// Checks that a private run can train on `dataset`.
pub(super) fn check_privacy(start: &mut Start, dataset: &Dataset) -> Result<(), Error> {
    if !start.config.privacy.is_on() {
        return Ok(());
    }
    if !dataset.sources().is_empty() {
        let reason = "private training samples all sequences alike; prepare one dataset of them";
        return Err(Error::invalid("data.mixture", reason));
    }
    if let Some(problem) = dataset.corpus().manifest().split_chats() {
        return Err(Error::invalid("data.dir", problem));
    }
    start.check_noise(dataset)?;
    // Duplicated text is less private than epsilon implies.
    if start.is_new()
        && collective::is_rank_zero()
        && let Some(RepeatedText { sequences, most }) =
            dataset.repeated_text(start.config.train.seq_len)?
    {
        let unit = dataset.privacy_unit_name();
        tracing::warn!(
            "{sequences} training {unit}s share passages of {PASSAGE} tokens or more with other \
             {unit}s; one passage is in {most} {unit}s. Text that occurs k times is only \
             protected with k times epsilon. Deduplicate the text"
        );
    }
    Ok(())
}
