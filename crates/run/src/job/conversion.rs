//! Converts the model that a run starts from, if that is not a checkpoint.
//!
//! Ranks read their slices from a checkpoint, and its hashes identify the job. So rank 0 writes one
//! where all ranks can see it, while the others wait. It is removed once the run has its own first
//! checkpoint. A LoRA run keeps hard links to its weights.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{Manifest, SavedCheckpoint};
use neuroshard_train::{context_length, saved_dims};

use super::inputs::{FirstState, JobInputs, newest_checkpoint};
use super::model::{
    ConvertedRun, HfLocation, ModelSource, Pretrained, TextKind, check_text_settings, explain,
};
use super::parent_pin::ParentPin;
use super::{Error, PreparationLevel};

/// The checkpoint that a new run starts from.
pub struct ParentModel {
    pub path: PathBuf,
    pub manifest: Manifest,
    /// Its context length, in tokens.
    pub context: usize,
    /// For the setting `run.parent`.
    pub origin: String,
    /// A Hugging Face model. Its checkpoint exists only in memory, and has no tensors.
    pub pretrained: Option<Box<Pretrained>>,
    pub conversion: Conversion,
}

/// Keeps the parent's checkpoint until the run has one of its own. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Conversion {
    kept: Arc<Mutex<(Option<ConvertedRun>, Option<ParentPin>)>>,
    /// Stands for a checkpoint that has not been written. It has no tensors.
    described: Option<Arc<SavedCheckpoint>>,
}

impl ParentModel {
    /// Opens the model `name`. The weights of a Hugging Face model are not downloaded or read.
    /// `child` is the new run, if it is about to start.
    pub fn open(
        name: &Path,
        weights: super::MemberWeights,
        child: Option<&RunDir>,
    ) -> Result<Self, Error> {
        match ModelSource::resolve(name)? {
            ModelSource::Run => Self::open_run(name, child),
            ModelSource::Member => Self::open_member(name, weights, child),
            ModelSource::HuggingFace(files) => {
                let origin = files.origin();
                let model = Pretrained::open(name, *files)?;
                let saved = model.describe()?;
                check_text_settings(&saved, TextKind::DocumentsOrChats)?;
                Ok(Self {
                    pretrained: Some(Box::new(model)),
                    ..Self::without_tensors(saved, origin)?
                })
            }
        }
    }

    /// A member's model changes with every round, so it is written at once, or else never.
    fn open_member(
        dir: &Path,
        weights: super::MemberWeights,
        child: Option<&RunDir>,
    ) -> Result<Self, Error> {
        let model = super::model::member::open(dir, weights)?;
        let absolute = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        let origin = format!("{} after {} rounds", absolute.display(), model.rounds());
        if let Some(child) = child {
            let run = ConvertedRun::create_in(child.path())?;
            let parent = Self::open_run(&model.write_run(&run.path())?, None)?;
            return Ok(Self { origin, conversion: Conversion::new(run), ..parent });
        }
        Self::without_tensors(model.describe()?, origin)
    }

    fn without_tensors(saved: SavedCheckpoint, origin: String) -> Result<Self, Error> {
        Ok(Self {
            path: saved.path().to_owned(),
            manifest: saved.manifest().clone(),
            context: context_length(&saved)?,
            origin,
            pretrained: None,
            conversion: Conversion { described: Some(Arc::new(saved)), ..Conversion::default() },
        })
    }

    fn open_run(dir: &Path, child: Option<&RunDir>) -> Result<Self, Error> {
        let error = checkpoint::Error::NotACheckpoint { path: dir.to_owned() };
        let (path, manifest) = newest_checkpoint(dir)?.ok_or_else(|| explain(dir, error))?;
        let pin = child.and_then(|child| ParentPin::new(&path, &manifest, child));
        if !files::exists(&path) && path != dir {
            // Its run has just replaced it with a newer one.
            return Self::open_run(dir, child);
        }
        warn_of_later_checkpoints(dir, &path, manifest.progress.step)?;
        let context = context_length(&SavedCheckpoint::open_groups(&path, &[])?)?;
        let absolute = std::path::absolute(&path).unwrap_or_else(|_| path.clone());
        let origin = absolute.display().to_string();
        let conversion = Conversion { kept: Arc::new(Mutex::new((None, pin))), described: None };
        Ok(Self { path, manifest, context, origin, pretrained: None, conversion })
    }
}

/// Warns of each damaged checkpoint of the run `dir` that is newer than the `chosen` one of `step`.
fn warn_of_later_checkpoints(dir: &Path, chosen: &Path, step: u64) -> Result<(), Error> {
    let Some(checkpoints) = chosen.parent().filter(|_| chosen != dir) else { return Ok(()) };
    for later in checkpoint::list_steps(checkpoints)?.into_iter().filter(|&it| it > step) {
        if let Err(error) = Manifest::read(&checkpoint::path_for_step(checkpoints, later)) {
            tracing::warn!("{error}");
        }
    }
    Ok(())
}

impl Conversion {
    fn new(run: ConvertedRun) -> Self {
        Self { kept: Arc::new(Mutex::new((Some(run), None))), described: None }
    }

    /// Removes the converted model.
    pub fn remove(&self) {
        *self.kept.lock().unwrap_or_else(PoisonError::into_inner) = (None, None);
    }
}

impl JobInputs {
    /// The checkpoint that a new run starts from. It may lack its tensors.
    pub(super) fn open_parent(&self) -> Result<Option<Arc<SavedCheckpoint>>, Error> {
        Ok(match (&self.conversion.described, self.parent_checkpoint()) {
            (None, Some(checkpoint)) => Some(Arc::new(SavedCheckpoint::open(checkpoint)?)),
            (described, _) => described.clone(),
        })
    }

    /// Downloads, checks and converts the weights of a Hugging Face model, as far as the
    /// preparation goes.
    pub(super) fn prepare_weights(&mut self) -> Result<(), Error> {
        let Some(model) = self.pretrained.take() else { return Ok(()) };
        if matches!(model.files.base, HfLocation::Hub(_)) && !self.preparation.downloads() {
            return Ok(());
        }
        let weights = match model.open_weights() {
            Ok(weights) => weights,
            Err(error) => return self.preparation.refuse_here(error),
        };
        weights.check_base().or_else(|error| self.preparation.refuse_here(error.into()))?;
        weights.warn_of_unused_files()?;
        if self.preparation != PreparationLevel::Everything {
            return Ok(());
        }
        let run = ConvertedRun::create_in(&self.config.run.dir)?;
        let path = weights.write_run(&run.path())?;
        self.conversion = Conversion::new(run);
        let saved = SavedCheckpoint::open(&path)?;
        if self.config.model.dims()?.lora.is_some() {
            let adapter = saved_dims(&saved)?.lora;
            self.config.model.lora_base =
                adapter.map_or_else(|| Some(saved.state_roots().weights), |it| it.base);
        }
        self.state = FirstState::Parent(path, Box::new(saved.manifest().clone()));
        Ok(())
    }
}
