//! What the API adds to the crate `run`, which imports no leaf: an audit through [`Job`], and the
//! workers of all crates.

use std::path::Path;

use neuroshard_data::worker::WorkerRole;
use neuroshard_data::{PARQUET_WORKER, TEMPLATE_WORKER};
use neuroshard_run::job::{self, GPU_WORKER, TRAIN_WORKER};
use neuroshard_serve::GRAMMAR_WORKER;

use super::{
    AuditReport, Error, Explanation, JobConfig, JobOptions, JobOutcome, NamedReport, Plan,
    RunAudit, RunAuditOptions, RunConfig, TrainEvent, WeightsView,
};

/// One rank's part of a run, ready to [`train`](Self::train).
///
/// A job writes the same files, bit for bit, as `neuroshard train` with the same settings.
#[derive(Debug)]
pub struct Job(job::Job);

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
    /// The weights, which the observer may read: at step 0, after each step, and at the end.
    Weights(WeightsView<'a>),
}

impl Job {
    /// Resolves the job, opens the device and the dataset, and places the model on the ranks.
    /// Writes nothing but the dataset of raw files, and a temporary copy of a model that must be
    /// converted. Collective: if one rank fails, all do.
    ///
    /// Only rank 0 reads the config file, the raw text and the Hub. All ranks need the same
    /// `config`, except for overrides of `device.*`.
    ///
    /// # Errors
    /// [`Error::Config`] or [`Error::InvalidSettings`] for invalid settings; others if the run
    /// directory is not as [`JobConfig::resume`] expects, the device or the dataset is unavailable,
    /// or the model does not fit in memory.
    pub fn open(config: &JobConfig, options: JobOptions) -> Result<Self, Error> {
        job::Job::open(config, options).map(Self)
    }

    /// The settings in force, including those that follow from the dataset and the ranks.
    pub fn config(&self) -> &RunConfig {
        self.0.config()
    }

    /// Why each derived setting has its value. Only rank 0 knows, and a resumed run derives
    /// nothing.
    pub fn explanations(&self) -> &[Explanation] {
        self.0.explanations()
    }

    /// What was done to the text of each dataset, if the run is new. Only rank 0 knows.
    pub fn dataset_reports(&self) -> &[NamedReport] {
        self.0.dataset_reports()
    }

    /// Everything that is derived from the settings: model dimensions, batch sizes, schedule.
    pub fn plan(&self) -> &Plan {
        self.0.plan()
    }

    /// Trains until the last step or a stop request, and writes a final checkpoint. Collective.
    ///
    /// # Errors
    /// [`Error::Train`] if the loss is not finite, a file cannot be written, another process is
    /// training the run, or a rank fails. Existing checkpoints stay intact.
    pub fn train(self, mut observer: impl FnMut(JobEvent<'_>)) -> Result<JobOutcome, Error> {
        observer(JobEvent::Started(&self));
        self.0.train(|event| match event {
            job::JobEvent::Started(_) => {}
            job::JobEvent::Train(event) => observer(JobEvent::Train(event)),
            job::JobEvent::Weights(view) => observer(JobEvent::Weights(view)),
            job::JobEvent::Sample { step, text } => observer(JobEvent::Sample { step, text }),
        })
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
}

/// Call this first in `main`, and return at once if the result is true.
///
/// NeuroShard starts the running executable again for work that may hang or exhaust the memory:
/// the self-test of a GPU, chat templates, schemas and Parquet files. In such a worker, this
/// function does the work and returns true. Otherwise it records that the executable can be one.
///
/// Without this call, the work runs in the calling process. A GPU kernel that hangs is then still
/// reported as an error, but it cannot be replaced by a simpler one.
pub fn run_worker() -> bool {
    WorkerRole::dispatch(&[
        GPU_WORKER,
        TRAIN_WORKER,
        GRAMMAR_WORKER,
        PARQUET_WORKER,
        TEMPLATE_WORKER,
    ])
}
