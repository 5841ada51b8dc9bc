//! [`ModelStore`]: opens the stored weights that a name refers to.

use std::path::{Path, PathBuf};

use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_train::weights::{CheckpointWeights, StoredWeights};

use super::locate::{checkpoints_of, find_checkpoint, run_of};
#[cfg(feature = "federation")]
use super::member::AgreedModel;
use super::pretrained::{Pretrained, PretrainedWeights};
use super::source::ModelSource;
use super::{MemberWeights, ModelError};
use crate::config::RunConfig;
use crate::job::Error;

/// Stored weights of any kind.
pub enum ModelStore {
    Run(Box<CheckpointWeights>),
    HuggingFace(Box<PretrainedWeights>),
    #[cfg(feature = "federation")]
    Member(Box<AgreedModel>),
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
            #[cfg(feature = "federation")]
            ModelSource::Member => {
                let model = AgreedModel::open(name, weights)?;
                let config = model.config().clone();
                Ok((Self::Member(Box::new(model)), config))
            }
            #[cfg(not(feature = "federation"))]
            ModelSource::Member => {
                _ = weights;
                Err(crate::job::PathKind::Member.needs_federation(name).into())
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
            #[cfg(feature = "federation")]
            Self::Member(model) => &**model,
        }
    }

    /// Fails once a conviction has put the weights of a federation's member in doubt.
    pub fn check_still_clean(&self) -> Result<(), Error> {
        match self {
            Self::Run(_) | Self::HuggingFace(_) => Ok(()),
            #[cfg(feature = "federation")]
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
            #[cfg(feature = "federation")]
            Self::Member(model) => Some(model.rounds()),
        }
    }

    /// Only a federation has a name for one of its corpora, other than that of its directory.
    #[cfg_attr(not(feature = "federation"), expect(unused_variables))]
    pub(super) fn corpus_name(&self, corpus: &neuroshard_data::Corpus) -> Option<String> {
        match self {
            Self::Run(_) | Self::HuggingFace(_) => None,
            #[cfg(feature = "federation")]
            Self::Member(model) => Some(model.corpus_name(corpus)),
        }
    }

    pub(super) fn planned(&self, key: &str) -> Option<&String> {
        match self {
            Self::Run(weights) => weights.saved().manifest().plan.get(key),
            Self::HuggingFace(_) => None,
            #[cfg(feature = "federation")]
            Self::Member(model) => model.plan().hashed_settings.get(key),
        }
    }

    /// See [`Model::to_checkpoint`](super::Model::to_checkpoint).
    pub fn to_checkpoint(&self, dir: &Path) -> Result<PathBuf, Error> {
        match self {
            Self::Run(weights) => Ok(weights.saved().path().to_owned()),
            Self::HuggingFace(weights) => weights.write_run(dir),
            #[cfg(feature = "federation")]
            Self::Member(model) => model.write_run(dir),
        }
    }
}

/// Where the run or the member of the model in `path` keeps its datasets.
pub(in crate::job) fn dataset_folder(path: &Path) -> PathBuf {
    #[cfg(feature = "federation")]
    if path.join(crate::job::GENESIS_FILE).is_file() {
        return crate::job::node_history(path).bundles_dir();
    }
    crate::job::data::cache_beside(run_of(path).unwrap_or(path))
}
