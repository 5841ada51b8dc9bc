//! [`Job`]: trains a run. `open.rs` gets it ready.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use neuroshard_base::crypto::Hash;
use neuroshard_base::metrics::{RunDir, SourceEvalRecord, TaskEvalRecord};
use neuroshard_data::{Dataset, Loader, ValidationSet};
use neuroshard_train as train;
use neuroshard_train::defaults::Explanation;
use neuroshard_train::parallel::Placement;
use neuroshard_train::{
    AnswerEndings, Evaluation, FaultPolicy, Plan, RunEnding, RunOutcome, RunSetup, StopReasons,
    StopSignal, TrainEvent,
};

use super::ranks::{PeakMemory, RankDevice};
use super::sample::SampleRecorder;
use super::weights_view::WeightsView;
use super::{Error, Rank, RankMesh, ResolvedJob, attachments};
use crate::config::RunConfig;

/// One rank's part of a run, ready to [`train`](Self::train).
///
/// A job writes the same files, bit for bit, as `neuroshard train` with the same settings.
#[derive(Debug)]
pub struct Job {
    #[doc(hidden)]
    pub options: JobOptions,
    #[doc(hidden)]
    pub resolved: ResolvedJob,
    pub(super) policy: FaultPolicy,
    #[doc(hidden)]
    pub plan: Plan,
    #[doc(hidden)]
    pub loader: Loader,
    #[doc(hidden)]
    pub validation: Vec<ValidationSet>,
    #[doc(hidden)]
    pub device: RankDevice,
    #[doc(hidden)]
    pub ranks: RankMesh,
    #[doc(hidden)]
    pub placement: Placement,
    #[doc(hidden)]
    pub deadline: Option<Instant>,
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
    /// The weights, which the observer may read: at step 0, after each step, and at the end.
    Weights(WeightsView<'a>),
}

/// How a job ended. Except for the sample, it is the same on all ranks.
#[derive(Debug)]
pub struct JobOutcome {
    /// Whether the run finished or was stopped. A stopped run can be resumed.
    pub ending: RunEnding,
    /// The optimizer steps done, including those before a resume.
    pub step: u64,
    /// The training loss of the last step, in nats per token. `None` if this job read no token.
    pub loss: Option<f64>,
    /// This job's last evaluation on held-out data.
    pub evaluation: Option<Evaluation>,
    /// The same for each dataset of a mixture, and each validation set.
    pub source_evaluations: Vec<SourceEvalRecord>,
    /// The same for each task.
    pub task_evaluations: Vec<TaskEvalRecord>,
    /// The hash of the final weights and optimizer state.
    pub state_hash: Hash,
    /// The directory of the last checkpoint.
    pub checkpoint: Option<PathBuf>,
    /// What the model writes now. Only rank 0 has it, if it holds the whole model and no signal has
    /// stopped the run.
    pub sample: Option<String>,
    #[doc(hidden)]
    pub plan: Plan,
    #[doc(hidden)]
    pub dataset: Arc<Dataset>,
    /// One entry per process.
    #[doc(hidden)]
    pub peak_memory: Vec<PeakMemory>,
}

impl Job {
    /// The settings in force, including those that follow from the dataset and the ranks.
    pub fn config(&self) -> &RunConfig {
        &self.resolved.config
    }

    /// Why each derived setting has its value. Only rank 0 knows, and a resumed run derives
    /// nothing.
    pub fn explanations(&self) -> &[Explanation] {
        &self.resolved.local.explanations
    }

    /// What was done to the text of each dataset, if the run is new. Only rank 0 knows.
    pub fn dataset_reports(&self) -> &[super::NamedReport] {
        self.resolved.dataset_reports()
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
        if let (Some(samples), Some(parent)) = (&mut samples, self.resolved.parent_checkpoint()) {
            samples.sample_parent(self.device.kernels.as_ref(), parent);
        }
        let local = &self.resolved.local;
        let mut record = local.record.as_ref();
        let mut forward = |event: &TrainEvent<'_>| {
            // By now, this job has locked the run's directory.
            if matches!(event, TrainEvent::Step(_) | TrainEvent::Saved { .. })
                && let Some(record) = record.take()
            {
                record.write(dir);
            }
            if let TrainEvent::BetweenSteps(trainer) = event {
                if let Some(text) = samples.as_mut().and_then(|it| it.sample_if_due(trainer)) {
                    observer(JobEvent::Sample { step: trainer.steps_done(), text: &text });
                }
                return observer(JobEvent::Weights(WeightsView { trainer }));
            }
            // By its first step, the run has a checkpoint of its own.
            if matches!(event, TrainEvent::Step(_)) {
                local.conversion.remove();
            }
            if let (TrainEvent::Saved { .. }, Some(samples)) = (event, &mut samples) {
                samples.record_parent();
            }
            observer(JobEvent::Train(*event));
        };
        let run = train::run(self.setup()?, &mut forward)?;
        observer(JobEvent::Weights(WeightsView { trainer: &run.trainer }));
        self.finish(run, samples)
    }

    #[doc(hidden)]
    pub fn setup(&self) -> Result<RunSetup<'_>, Error> {
        let Self { plan, loader, resolved, .. } = self;
        let config = &resolved.config;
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
            readers: resolved.local.readers.clone(),
            config: config.with_absolute_paths().to_toml()?,
            metrics: config.metrics.clone(),
            attachments: attachments(loader.dataset()),
            start: resolved.start_mode(),
            has_random_start: config.run.parent.is_none(),
            peak_flops: Some(kernels.peak_flops(plan.precision)),
            stop: self.options.stop.clone(),
            deadline: self.deadline,
            policy: self.policy,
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
            task_evaluations: run.task_evaluations,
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
