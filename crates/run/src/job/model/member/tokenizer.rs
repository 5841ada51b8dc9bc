//! The files that describe the tokens and chats of a member's model, as a directory.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::files::{Readers, StagedDir};
use neuroshard_formats::checkpoint::Attachment;
use neuroshard_train::merge_attachments;

use super::agreed::open_dataset;
use super::genesis::{federation_settings, genesis_in};
use super::history::{model_files, node_history, training_texts, with_local_data};
use crate::job::{Error, attachments};

/// A directory with those files of the member in `dir`. It is in the user's cache, and only without
/// one in `dir`. This does not compute the weights.
pub(in crate::job::model) fn tokenizer_dir(dir: &Path) -> Result<PathBuf, Error> {
    files::reject_links_out_of(dir)?;
    let history = node_history(dir);
    let genesis = with_local_data(&genesis_in(dir)?, &history)?;
    let mut own = attachments(&open_dataset(&genesis, &federation_settings(&genesis, dir))?);
    let mut inherited = model_files(&genesis, &history)?;
    // They tell a private run from which text the tokenizer was learned.
    training_texts(&genesis, &history, &inherited)?.attach(&mut inherited);
    merge_attachments(&mut own, inherited);
    match write_to_cache(&own) {
        Some(cached) => Ok(cached),
        None => Ok(write_once(dir.join("tokenizer"), &own)?),
    }
}

fn write_to_cache(contents: &[Attachment]) -> Option<PathBuf> {
    let cache = files::user_cache_dir()?.join("tokenizers");
    Readers::OWNER.create_dir(&cache).ok()?;
    let mut hasher = blake3::Hasher::new();
    for part in contents.iter().flat_map(|file| [file.name.as_bytes(), &file.bytes]) {
        hasher.update(blake3::hash(part).as_bytes());
    }
    write_once(cache.join(hasher.finalize().to_string()), contents).ok()
}

/// The `contents` of `dir` never change, and several processes may write them at once.
fn write_once(dir: PathBuf, contents: &[Attachment]) -> Result<PathBuf, files::Error> {
    if !files::exists(&dir) {
        let staged = StagedDir::create(&dir)?;
        for file in contents {
            staged.write(&file.name, &file.bytes)?;
        }
        staged.publish().or_else(|error| files::exists(&dir).then_some(()).ok_or(error))?;
    }
    Ok(dir)
}
