//! `parent-state/`: a run's own hold on the checkpoint that it began with.
//!
//! The audit of an export starts from that checkpoint. Its run keeps it once it is
//! [pinned](checkpoint::pin), but that run may be read-only, or be deleted. Hard links cover both,
//! and take no space.

use std::io;
use std::path::Path;

use neuroshard_base::files::{self, StagedDir, Storage, StoredFile};
use neuroshard_base::metrics::RunDir;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::SavedCheckpoint;

use super::base_model::BaseModel;
use super::resume::saved_dims;
use crate::Error;

/// Gives the new run `dir` hard links to the files of its `parent`. Where there can be none, it
/// copies them, unless their own run is sure to keep them.
pub(super) fn keep_parent_state(parent: &SavedCheckpoint, dir: &RunDir) -> Result<(), Error> {
    // It was converted from a Hugging Face model, which an audit converts again.
    if parent.path().starts_with(dir.path()) {
        return Ok(());
    }
    // An earlier start may have been interrupted.
    files::remove_dir(&dir.parent_state())?;
    let staged = StagedDir::create(&dir.parent_state())?;
    let kept = RunDir::new(staged.dir());
    let checkpoint =
        checkpoint::path_for_step(&kept.checkpoints(), parent.manifest().progress.step);
    files::create_dir(&checkpoint, 0o777)?;
    let is_linked = parent.files().all(|(name, it)| it.hard_link(&checkpoint.join(name)).is_ok());
    if !is_linked {
        if parent.manifest().is_final() || checkpoint::is_pinned(parent.path())? {
            return Ok(());
        }
        link_or_copy(parent.files(), &checkpoint)?;
    }
    files::sync_dir(&checkpoint)?;
    let base_path = BaseModel::path_for(parent.path());
    if let Some(base) = BaseModel::open(&Storage::Shared, &base_path, &saved_dims(parent)?)? {
        link_or_copy(base.files(), &kept.lora_base())?;
    }
    Ok(staged.publish()?)
}

/// Puts `sources` into `dir` as hard links, or else as copies.
pub(super) fn link_or_copy<'a>(
    sources: impl Iterator<Item = (&'a str, &'a StoredFile)>,
    dir: &Path,
) -> Result<(), Error> {
    files::create_dir(dir, 0o777)?;
    for (name, file) in sources {
        let to = dir.join(name);
        if file.hard_link(&to).is_err_and(|error| error.kind() != io::ErrorKind::AlreadyExists) {
            files::retry(&to, || file.copy(&to)).map_err(files::Error::new("write", &to))?;
        }
    }
    Ok(())
}
