//! Finds the datasets of a new run whose held-out text its parent may have been trained on.

use std::path::Path;

use neuroshard_data::{Corpus, InputEntry, InputList, Manifest, NamedSplit};
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_train::train::provenance::{SharedText, TrainingTexts};

use super::Error;
use super::inputs::JobInputs;

impl JobInputs {
    /// Adds those datasets to `data.seen`, so that the run measures no held-out loss on them.
    pub(super) fn note_seen_text(&mut self) -> Result<(), Error> {
        // A dataset that cannot be read is reported when it is opened.
        let dirs = self.config.data.dirs();
        let datasets =
            Vec::from_iter(dirs.filter_map(|dir| Some((dir, Manifest::load(dir).ok()?))));
        if datasets.is_empty() {
            return Ok(());
        }
        let Some(saved) = self.open_parent()? else { return Ok(()) };
        let mut texts = self.parent_texts(&saved)?;
        for (dir, manifest) in &datasets {
            texts.restore_from(dir, manifest);
        }
        let mut seen = Vec::new();
        for (dir, manifest) in &datasets {
            if have_read_heldout(&texts, dir, manifest)? {
                seen.push(manifest.dataset_hash().to_string());
            }
        }
        self.edit_settings(|config| config.data.seen.extend(seen.iter().cloned()));
        Ok(())
    }

    /// Warns if an ancestor has been trained on the evaluation text `name`. That is no mistake if
    /// the run is to show what the model forgets.
    pub(super) fn warn_if_parent_has_read(&self, name: &str, text: &Corpus) -> Result<(), Error> {
        let Some(saved) = self.open_parent()? else { return Ok(()) };
        let Manifest { recipe, split, .. } = text.manifest();
        let scored =
            if split.has_validation_files() { NamedSplit::Validation } else { NamedSplit::Train };
        let texts = self.parent_texts(&saved)?;
        let shared = texts.sharing_inputs(&InputList::load(text.dir(), recipe)?)?;
        let mut inputs = shared.iter().flat_map(|earlier| &earlier.inputs);
        if inputs.any(|(theirs, ours)| theirs.split.is_train() && ours.split == scored) {
            tracing::warn!("the parent has been trained on {name}, so that loss is not held out");
        }
        Ok(())
    }

    /// What the parent has read, whose checkpoint is `saved`.
    pub(super) fn parent_texts(&self, saved: &SavedCheckpoint) -> Result<TrainingTexts, Error> {
        let parent = self.new_run.as_ref().and_then(|run| run.parent.as_ref());
        Ok(TrainingTexts::with_moved_data(saved, parent.map(|it| &it.config.data))?)
    }
}

/// Whether a model's `texts` may include something that the dataset in `dir` holds out.
pub fn have_read_heldout(
    texts: &TrainingTexts,
    dir: &Path,
    manifest: &Manifest,
) -> Result<bool, Error> {
    if !texts.is_complete() || texts.datasets().is_empty() {
        return Ok(!texts.is_complete());
    }
    let shared = texts.sharing_inputs(&InputList::load(dir, &manifest.recipe)?)?;
    Ok(shared.iter().any(|earlier| has_trained_on_heldout(earlier, manifest)))
}

/// Whether the training text of an `earlier` dataset may have something that `own` holds out.
fn has_trained_on_heldout(earlier: &SharedText<'_>, own: &Manifest) -> bool {
    if earlier.dataset.hash == own.dataset_hash() {
        return false;
    }
    let split = own.split;
    let holds_out_pieces = split.validation_tokens > 0 || !split.has_streams();
    let has_same_keys = earlier.dataset.split.is_some_and(|theirs| {
        split.has_streams() && theirs.has_streams() && split.heldout_below <= theirs.heldout_below
    });
    let is_affected = |(theirs, ours): &(InputEntry, InputEntry)| match ours.split {
        _ if !theirs.split.is_train() => false,
        NamedSplit::Validation => true,
        NamedSplit::Train if holds_out_pieces && !split.has_validation_files() => {
            !has_same_keys || theirs.file != ours.file || theirs.columns != ours.columns
        }
        NamedSplit::Train | NamedSplit::Test => false,
    };
    earlier.inputs.iter().any(is_affected)
}
