//! The datasets that are prepared on first use, in a hidden directory beside the runs.
//!
//! ```text
//! .datasets/HASH/          a dataset, named after the hash of its recipe
//! .datasets/tokenizer-*/   the tokenizer that was learned from the corpora of a mixture
//! .datasets/task-*/        the items of a multiple-choice task
//! .datasets/stories.jsonl  the built-in stories; their datasets are `stories-v4-HASH`
//! .datasets/.work/HASH/    its lock, and the dataset until it is complete
//! ```
//!
//! Of the ranks or jobs that need a dataset, one prepares it while the others wait.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::files;
use neuroshard_base::files::Readers;
use neuroshard_data as data;
use neuroshard_data::{
    CACHE_DIR, ChoiceTask, Manifest, Options, Preparation, PrepareProgress, PrepareStage, Recipe,
    SharedTokenizer,
};

use super::{names, shown_names};
use crate::job::Error;
use crate::progress;
use crate::progress::ByteProgress;

/// The dataset of `inputs`, in the cache beside the directory `beside`. It is prepared unless the
/// cache has it.
pub fn prepare_cached(
    inputs: &[PathBuf],
    options: &Options,
    beside: &Path,
) -> Result<PathBuf, Error> {
    find_or_prepare(inputs, options, beside, |_| None)
}

/// The same, unless `find` has another dataset that will do for its recipe.
pub(super) fn find_or_prepare(
    inputs: &[PathBuf],
    options: &Options,
    beside: &Path,
    find: impl FnOnce(&Recipe) -> Option<PathBuf>,
) -> Result<PathBuf, Error> {
    let shown = &shown_names(inputs, options);
    let preparation = show_progress(shown, |show| Preparation::new(inputs, options, show))?;
    if let Some(dir) = find(preparation.recipe()) {
        return Ok(dir);
    }
    let dir = entry(beside, "", preparation.recipe());
    restrict_reused(&preparation, beside);
    fill(&dir, |draft| write(preparation, shown, draft).map(drop))?;
    Ok(dir)
}

/// The file of a `tokenizer` for the `inputs` of several corpora, in the cache beside the directory
/// `beside`. It is learned unless the cache has it.
pub(super) fn learn(
    tokenizer: SharedTokenizer,
    inputs: &[PathBuf],
    beside: &Path,
) -> Result<PathBuf, Error> {
    let dir = entry_with_hash(beside, "tokenizer-", tokenizer.hash());
    let file = dir.join(Manifest::TOKENIZER_FILE);
    let readers = tokenizer.readers();
    if !dir.is_symlink() {
        _ = readers.restrict(&dir);
    }
    let write = |draft: &Path| {
        let learned = show_progress(inputs, |show| tokenizer.learn(show))?;
        readers.create_dir(draft)?;
        Ok(files::replace(&draft.join(Manifest::TOKENIZER_FILE), learned.json())?)
    };
    fill_unless(&dir, || files::exists(&file), write)?;
    Ok(file)
}

/// The directory with a copy of `task`, in the cache beside the directory `beside`.
pub(super) fn store_task(
    task: &ChoiceTask,
    readers: &Readers,
    beside: &Path,
) -> Result<PathBuf, Error> {
    let json = task.to_json()?;
    let hash = Hash::digest(Domain::Evaluation, json.as_bytes());
    let dir = entry_with_hash(beside, ChoiceTask::DIR_PREFIX, hash);
    if !dir.is_symlink() {
        _ = readers.restrict(&dir);
    }
    let is_intact = || {
        let stored = files::read_regular(&dir.join(ChoiceTask::FILE), json.len() as u64);
        stored.is_ok_and(|stored| stored == json.as_bytes())
    };
    let write = |draft: &Path| {
        readers.create_dir(draft)?;
        Ok(files::replace(&draft.join(ChoiceTask::FILE), json.as_bytes())?)
    };
    fill_unless(&dir, is_intact, write)?;
    Ok(dir)
}

/// Closes the cached dataset of `preparation` to those who can no longer read its text. If it is a
/// colleague's, it is a copy of their text, and stays as it is.
pub(super) fn restrict_reused(preparation: &Preparation, beside: &Path) {
    let dir = entry(beside, "", preparation.recipe());
    if !dir.is_symlink() {
        _ = preparation.readers().restrict(&dir);
    }
}

/// Fails if the cache beside `run` is a symlink, which may have come with a stranger's run.
pub(super) fn reject_link(run: &Path) -> Result<(), files::Error> {
    let cache = cache_beside(run);
    files::reject_link(&cache).map_err(files::Error::new("use", &cache))
}

/// Writes the file `name` into the cache beside the directory `beside`, unless it is there already.
pub(in crate::job) fn store(beside: &Path, name: &str, bytes: &[u8]) -> Result<PathBuf, Error> {
    let path = cache_beside(beside).join(name);
    files::store_in_cache(&path, &checked_work_dir(&path)?, bytes)?;
    Ok(path)
}

pub(in crate::job) fn cache_beside(dir: &Path) -> PathBuf {
    match dir.file_name() {
        Some(_) => dir.with_file_name(CACHE_DIR),
        None => dir.join("..").join(CACHE_DIR),
    }
}

/// Whether `dataset` is in a cache, or was.
pub(super) fn contains(dataset: &Path) -> bool {
    dataset.parent().is_some_and(|parent| parent.ends_with(CACHE_DIR))
}

/// Whether `dataset` has been deleted from its cache.
pub(super) fn is_lost(dataset: &Path) -> bool {
    let is_task = ChoiceTask::stored_file(dataset).is_some_and(|file| files::exists(&file));
    contains(dataset) && !is_task && !data::is_prepared(dataset)
}

/// The place of the dataset with this `recipe`, in the cache beside the directory `beside`.
pub(super) fn entry(beside: &Path, prefix: &str, recipe: &Recipe) -> PathBuf {
    entry_with_hash(beside, prefix, recipe.hash())
}

fn entry_with_hash(beside: &Path, prefix: &str, hash: Hash) -> PathBuf {
    let dir = cache_beside(beside).join(format!("{prefix}{:.32}", hash.to_string()));
    let is_closed =
        |it: &Path| it.read_dir().is_err_and(|e| e.kind() == ErrorKind::PermissionDenied);
    // A colleague has the same text, and keeps it private.
    if is_closed(&dir) || !files::exists(&dir) && is_closed(&work_dir(&dir)) {
        return dir.with_added_extension(rustix::process::geteuid().as_raw().to_string());
    }
    dir
}

fn work_dir(entry: &Path) -> PathBuf {
    entry.with_file_name(WORK_DIR).join(entry.file_name().unwrap_or_default())
}

/// The [`work_dir`], unless a symlink leads it out of the cache.
fn checked_work_dir(entry: &Path) -> Result<PathBuf, files::Error> {
    let work = work_dir(entry);
    for dir in work.ancestors().take(2) {
        files::reject_link(dir).map_err(files::Error::new("use", dir))?;
    }
    Ok(work)
}

/// Unless the entry `dir` has its dataset, lets `write` put that into a draft, and publishes it.
pub(super) fn fill(
    dir: &Path,
    write: impl FnOnce(&Path) -> Result<(), Error>,
) -> Result<(), Error> {
    fill_unless(dir, || data::is_prepared(dir), write)
}

fn fill_unless(
    dir: &Path,
    is_done: impl Fn() -> bool,
    write: impl FnOnce(&Path) -> Result<(), Error>,
) -> Result<(), Error> {
    let work = checked_work_dir(dir)?;
    let notify = |owner: &str| {
        progress::note(format_args!("waiting for {owner} to prepare the text"));
    };
    let Some(_lock) = files::lock_unless_done(dir, &work, is_done, notify)? else {
        return Ok(());
    };
    let draft = work.join("dataset");
    files::remove_dir(&draft)?;
    write(&draft).inspect_err(|_| _ = files::remove_dir(&draft))?;
    // It may have been deleted only in part.
    files::remove_dir(dir)?;
    Ok(files::publish_dir(&draft, dir)?)
}

/// Carries out the `preparation` of `inputs` into the draft `out` of [`fill`], and tells the user.
pub(super) fn write(
    preparation: Preparation,
    inputs: &[PathBuf],
    out: &Path,
) -> Result<Manifest, Error> {
    // This also covers the preparations of earlier versions.
    let readers = preparation.readers().clone();
    out.parent().map_or(Ok(()), |work| readers.restrict(work))?;
    let manifest = show_progress(inputs, |show| preparation.write(out, show))?;
    readers.restrict(out)?;
    let size = if manifest.is_masked() {
        format!("{} chats", manifest.documents)
    } else {
        format!("{} tokens", manifest.tokens)
    };
    progress::note(format_args!("prepared {}: {size}", names(inputs)));
    Ok(manifest)
}

/// Shows the stages that `work` on `inputs` reports, one bar after the other.
pub fn show_progress<T>(
    inputs: &[PathBuf],
    work: impl FnOnce(&(dyn Fn(PrepareProgress) + Sync)) -> T,
) -> T {
    let what = names(inputs);
    let current: Mutex<Option<(PrepareStage, ByteProgress)>> = Mutex::default();
    work(&|PrepareProgress { stage, done_bytes, total_bytes }| {
        let (action, advice) = match stage {
            PrepareStage::Hash if total_bytes >= LARGE_TEXT_BYTES => {
                ("checking", " for changes (a dataset from `prepare` starts sooner)")
            }
            PrepareStage::Check => ("reading", ""),
            PrepareStage::TrainTokenizer => ("learning a vocabulary from", ""),
            PrepareStage::Encode => ("tokenizing", ""),
            _ => return,
        };
        let mut current = current.lock().unwrap_or_else(PoisonError::into_inner);
        // The previous bar ends before the next begins.
        drop(current.take_if(|(shown, _)| *shown != stage));
        let start = || ByteProgress::start(format!("{action} {what}{advice}"), total_bytes);
        current.get_or_insert_with(|| (stage, start())).1.set(done_bytes);
    })
}

const WORK_DIR: &str = ".work";
/// Hashing this much takes long enough to show progress.
const LARGE_TEXT_BYTES: u64 = 1 << 30;
