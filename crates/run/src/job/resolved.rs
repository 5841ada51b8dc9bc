//! [`ResolvedJob`]: what a command line means, as one plain value.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files::Readers;
use neuroshard_base::metrics::RunDir;
use neuroshard_data::{Dataset, ReadPositions};
use neuroshard_kernels::backend::tuning::device_model;
use neuroshard_kernels::ops::Kernels;
use neuroshard_train::defaults::Explanation;
use neuroshard_train::{Parent, Plan, StartMode};
use serde::{Deserialize, Serialize};

use super::conversion::Conversion;
use super::request_record::RequestRecord;
use super::setup::plan_on;
use super::{Error, NamedReport, Request};
use crate::config::{Hardware, RunConfig};

/// A job in which no name is left to look up, and no setting to derive.
///
/// One process makes it from a [`JobConfig`](super::JobConfig), and sends it to the other ranks.
/// They need only the run's directory, the prepared datasets and the first checkpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ResolvedJob {
    /// The complete settings. They have the run's directory, the prepared datasets, and in
    /// `run.parent` the model with its revision.
    pub config: RunConfig,
    /// What the settings were derived for.
    pub(super) hardware: Hardware,
    #[doc(hidden)]
    pub start: JobStart,
    /// The checkpoint of another run that this one starts from, or once did.
    #[doc(hidden)]
    pub parent: Option<Parent>,
    /// Where its datasets stood then.
    pub(super) positions: ReadPositions,
    /// `None` if the dataset has not been prepared, or is on another machine.
    pub(super) dataset_hash: Option<Hash>,
    #[serde(skip)]
    #[doc(hidden)]
    pub local: LocalParts,
}

/// Whether a job begins a run, or resumes one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum JobStart {
    /// A new run with random weights.
    Random,
    /// A new run that starts from this checkpoint.
    From(PathBuf),
    /// The run exists, and has a checkpoint of this step, unless it starts over.
    Resume { step: Option<u64> },
}

/// What only the process that has resolved a job needs.
#[derive(Clone, Debug, Default)]
pub struct LocalParts {
    /// The request, with every name on the Hub pinned to its commit.
    pub pinned: Option<Request>,
    /// What a new run keeps of it.
    pub record: Option<RequestRecord>,
    pub explanations: Vec<Explanation>,
    pub dataset: Option<Arc<Dataset>>,
    pub reports: Vec<NamedReport>,
    /// Keeps the first checkpoint, if that was written for this job.
    pub conversion: Conversion,
    pub readers: Readers,
}

impl ResolvedJob {
    /// Everything that follows from the settings, the dataset and the parent.
    #[doc(hidden)]
    pub fn plan(&self) -> Result<Plan, Error> {
        let plan = plan_on(self.hardware, &self.config, self.dataset_hash)?;
        Ok(match self.parent {
            Some(parent) => plan.with_parent(parent).with_positions(self.positions.clone()),
            None => plan,
        })
    }

    /// The request that gives this same job later, and on a host without internet access. Only the
    /// process that has resolved it may ask.
    #[doc(hidden)]
    pub fn pinned_request(&self) -> &Request {
        let Some(request) = &self.local.pinned else { unreachable!("it was resolved here") };
        request
    }

    /// What was done to the text of each dataset, if the run is new.
    #[doc(hidden)]
    pub fn dataset_reports(&self) -> &[NamedReport] {
        &self.local.reports
    }

    /// Whether the run starts now.
    #[doc(hidden)]
    pub fn is_new(&self) -> bool {
        !matches!(self.start, JobStart::Resume { .. })
    }

    /// Whether the run has already taken its last step.
    pub fn is_finished(&self) -> bool {
        let steps = self.config.train.steps;
        matches!(self.start, JobStart::Resume { step: Some(step) } if step >= steps)
    }

    /// Whether the run starts now, with random weights.
    #[doc(hidden)]
    pub fn is_from_scratch(&self) -> bool {
        matches!(self.start, JobStart::Random)
    }

    /// The checkpoint of another run that this one starts from now.
    #[doc(hidden)]
    pub fn parent_checkpoint(&self) -> Option<&Path> {
        match &self.start {
            JobStart::From(path) => Some(path),
            JobStart::Random | JobStart::Resume { .. } => None,
        }
    }

    /// How the training loop treats the run directory.
    pub(super) fn start_mode(&self) -> StartMode<'_> {
        match &self.start {
            JobStart::Random => StartMode::New,
            JobStart::From(path) => StartMode::From(path),
            JobStart::Resume { .. } => StartMode::Resume,
        }
    }

    /// Warns if a run in `bf16` resumes on another GPU model, whose tensor cores may round
    /// differently.
    pub(super) fn warn_of_other_gpu(&self, kernels: &dyn Kernels) {
        let now = kernels.describe();
        if !self.config.numerics.profile.is_exact()
            && matches!(self.start, JobStart::Resume { step: Some(_) })
            && let Some(then) = RunDir::new(&self.config.run.dir).read_device()
            && device_model(&then.device) != device_model(&now)
        {
            tracing::warn!(
                "this run last trained on {}, and now continues on {}. It learns just as well, but \
                 in bf16 its last bits may differ from those of a run on one kind of GPU",
                device_model(&then.device),
                device_model(&now)
            );
        }
    }
}
