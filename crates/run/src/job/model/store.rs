//! [`ModelStore`]: opens the stored weights that a name refers to.

use std::path::{Path, PathBuf};

use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_train::Plan;
use neuroshard_train::weights::{CheckpointWeights, StoredWeights};

use super::locate::{checkpoints_of, find_checkpoint, run_of};
use super::member;
use super::pretrained::{Pretrained, PretrainedWeights};
use super::source::ModelSource;
use super::{MemberWeights, ModelError};
use crate::config::RunConfig;
use crate::job::Error;

/// Stored weights of any kind.
pub enum ModelStore {
    Run(Box<CheckpointWeights>),
    HuggingFace(Box<PretrainedWeights>),
    Member(Box<dyn MemberModel>),
}

/// The weights of a federation, as all code outside of `member/` sees them.
pub trait MemberModel: StoredWeights + Send + Sync {
    fn config(&self) -> &RunConfig;
    fn plan(&self) -> &Plan;
    /// The number of rounds that the weights include.
    fn rounds(&self) -> u64;
    /// See [`ModelStore::check_still_clean`].
    fn check_still_clean(&self) -> Result<(), Error>;
    fn corpus_name(&self, corpus: &neuroshard_data::Corpus) -> String;
    /// The checkpoint that [`Self::write_run`] would write, without its tensors.
    fn describe(&self) -> Result<SavedCheckpoint, Error>;
    /// Writes them as a run without steps, and returns the directory of its checkpoint.
    fn write_run(&self, out: &Path) -> Result<PathBuf, Error>;
}

impl ModelStore {
    /// Opens the model `name`, and returns it with the settings that it was trained with. Of a run,
    /// it takes the checkpoint of `step` if there is one.
    pub fn open(
        name: &Path,
        step: Option<u64>,
        weights: MemberWeights,
    ) -> Result<(Self, RunConfig), ModelError> {
        match ModelSource::resolve(name)? {
            ModelSource::Run => Self::open_run(name, step),
            ModelSource::HuggingFace(files) => {
                let weights = Pretrained::open(name, *files)?.open_weights()?;
                let config = weights.model.config().clone();
                Ok((Self::HuggingFace(Box::new(weights)), config))
            }
            ModelSource::Member => {
                let model = member::open(name, weights)?;
                let config = model.config().clone();
                Ok((Self::Member(model), config))
            }
        }
    }

    fn open_run(path: &Path, step: Option<u64>) -> Result<(Self, RunConfig), ModelError> {
        let saved = match (step, checkpoints_of(path)?) {
            (Some(step), Some(dir)) if checkpoint::list_steps(&dir)?.contains(&step) => {
                SavedCheckpoint::open(&checkpoint::path_for_step(&dir, step))?
            }
            _ => find_checkpoint(path)?,
        };
        let mut weights = CheckpointWeights::new(saved)?;
        let saved = weights.saved();
        let name = format!("{} (its run config)", saved.path().display());
        let mut config = RunConfig::from_text(&name, &saved.manifest().config, &[])?;
        if let Some(run) = run_of(saved.path()) {
            config.find_inputs(run);
        }
        weights.moved_data = Some(config.data.clone());
        Ok((Self::Run(Box::new(weights)), config))
    }

    pub fn weights(&self) -> &dyn StoredWeights {
        match self {
            Self::Run(weights) => &**weights,
            Self::HuggingFace(weights) => &**weights,
            Self::Member(model) => &**model,
        }
    }

    /// Fails once a conviction has put the weights of a federation's member in doubt.
    pub fn check_still_clean(&self) -> Result<(), Error> {
        match self {
            Self::Run(_) | Self::HuggingFace(_) => Ok(()),
            Self::Member(model) => model.check_still_clean(),
        }
    }

    /// Only a run counts steps.
    pub fn step(&self) -> u64 {
        if let Self::Run(weights) = self { weights.saved().manifest().progress.step } else { 0 }
    }

    /// Only a federation counts rounds.
    pub fn rounds(&self) -> Option<u64> {
        match self {
            Self::Run(_) | Self::HuggingFace(_) => None,
            Self::Member(model) => Some(model.rounds()),
        }
    }

    /// Only a federation has a name for one of its corpora, other than that of its directory.
    pub(super) fn corpus_name(&self, corpus: &neuroshard_data::Corpus) -> Option<String> {
        match self {
            Self::Run(_) | Self::HuggingFace(_) => None,
            Self::Member(model) => Some(model.corpus_name(corpus)),
        }
    }

    pub(super) fn planned(&self, key: &str) -> Option<&String> {
        match self {
            Self::Run(weights) => weights.saved().manifest().plan.get(key),
            Self::HuggingFace(_) => None,
            Self::Member(model) => model.plan().hashed_settings.get(key),
        }
    }

    /// See [`Model::to_checkpoint`](super::Model::to_checkpoint).
    pub fn to_checkpoint(&self, dir: &Path) -> Result<PathBuf, Error> {
        match self {
            Self::Run(weights) => Ok(weights.saved().path().to_owned()),
            Self::HuggingFace(weights) => weights.write_run(dir),
            Self::Member(model) => model.write_run(dir),
        }
    }
}

/// Where the run or the member of the model in `path` keeps its datasets.
pub(in crate::job) fn dataset_folder(path: &Path) -> PathBuf {
    let of_run = || crate::job::data::cache_beside(run_of(path).unwrap_or(path));
    member::dataset_folder(path).unwrap_or_else(of_run)
}
