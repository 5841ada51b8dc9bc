//! The datasets that are prepared on first use, in a hidden directory beside the runs.
//!
//! ```text
//! .datasets/TEXT-OPTIONS/        a dataset, named after the two hashes of its `Fingerprint`
//! .datasets/stories.jsonl        the built-in stories; their datasets are `stories-TEXT-OPTIONS`
//! .datasets/.work/TEXT-OPTIONS/  its lock, and the dataset until it is complete
//! ```
//!
//! Of the ranks or jobs that need a dataset, one prepares it while the others wait.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use neuroshard_base::files;
use neuroshard_data::{
    self as data, CACHE_DIR, DataError, Fingerprint, Manifest, Options, PrepareProgress,
    PrepareStage,
};
use neuroshard_train::collective;

use super::names;
use crate::job::Error;
use crate::progress::{self, ByteProgress};

/// The dataset of `inputs`, in the cache beside the directory `beside`. It is prepared unless the
/// cache has it.
pub(crate) fn prepare_cached(
    inputs: &[PathBuf],
    options: &Options,
    beside: &Path,
) -> Result<PathBuf, Error> {
    CacheEntry::new(inputs, options, beside)?.fill()
}

/// Writes the file `name` into the cache beside the directory `beside`, unless it is there already.
pub(super) fn store(beside: &Path, name: &str, bytes: &[u8]) -> Result<PathBuf, Error> {
    let cache = cache_beside(beside);
    let path = cache.join(name);
    files::store_in_cache(&path, &cache.join(WORK_DIR).join(name), bytes)?;
    Ok(path)
}

fn cache_beside(dir: &Path) -> PathBuf {
    match dir.file_name() {
        Some(_) => dir.with_file_name(CACHE_DIR),
        None => dir.join("..").join(CACHE_DIR),
    }
}

/// Whether `dataset` is in a cache, or was.
pub(super) fn contains(dataset: &Path) -> bool {
    dataset.parent().is_some_and(|parent| parent.ends_with(CACHE_DIR))
}

/// A dataset that the cache has, or can get.
pub(super) struct CacheEntry<'a> {
    inputs: &'a [PathBuf],
    options: &'a Options,
    fingerprint: Fingerprint,
    cache: PathBuf,
    is_silent: bool,
}

impl<'a> CacheEntry<'a> {
    /// Reads all of `inputs`, and writes nothing.
    pub fn new(inputs: &'a [PathBuf], options: &'a Options, beside: &Path) -> Result<Self, Error> {
        let mut bar = None;
        let fingerprint = Fingerprint::new(inputs, options, &mut |done_bytes, total_bytes| {
            if total_bytes >= LARGE_TEXT_BYTES && collective::is_rank_zero() {
                let what = "checking the text for changes (a dataset from `prepare` starts sooner)";
                bar.get_or_insert_with(|| ByteProgress::start(what, total_bytes)).set(done_bytes);
            }
        })?;
        Ok(Self { inputs, options, fingerprint, cache: cache_beside(beside), is_silent: false })
    }

    /// Whether the cached `dataset` was prepared from the same text. It need not exist any more.
    pub fn has_text_of(&self, dataset: &Path) -> bool {
        let name = dataset.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(&self.text_prefix())
    }

    /// The directory of the dataset, which is prepared unless it exists.
    pub fn fill(&self) -> Result<PathBuf, Error> {
        self.fill_as(self.name().as_ref(), None)
    }

    /// Like [`Self::fill`], for a text that the user has not named: it shows no progress, and its
    /// directory begins with `prefix`.
    pub fn fill_silently(self, prefix: &str) -> Result<PathBuf, Error> {
        let name = format!("{prefix}{}", self.name());
        Self { is_silent: true, ..self }.fill_as(name.as_ref(), None)
    }

    /// Prepares the `deleted` dataset again under its name, and checks that it has this `hash`.
    pub fn restore(&self, deleted: &Path, hash: &str) -> Result<PathBuf, Error> {
        self.fill_as(deleted.file_name().unwrap_or_default().as_ref(), Some(hash))
    }

    fn name(&self) -> String {
        format!("{}{:.16}", self.text_prefix(), self.fingerprint.options.to_string())
    }

    fn text_prefix(&self) -> String {
        format!("{:.16}-", self.fingerprint.text.to_string())
    }

    fn fill_as(&self, name: &Path, hash: Option<&str>) -> Result<PathBuf, Error> {
        let dir = self.cache.join(name);
        let work = self.cache.join(WORK_DIR).join(name);
        let notify = |owner: &str| {
            progress::note(format_args!("waiting for {owner} to prepare the text"));
        };
        let is_prepared = || data::is_prepared(&dir);
        let Some(_lock) = files::lock_unless_done(&dir, &work, is_prepared, notify)? else {
            return Ok(dir);
        };
        let draft = work.join("dataset");
        files::remove_dir(&draft)?;
        let manifest = self.prepare(&draft)?;
        if hash.is_some_and(|hash| hash != manifest.dataset_hash().to_string()) {
            files::remove_dir(&draft)?;
            let reason = format!(
                "{} has been deleted, and preparing {} again gives other tokens; restore it from a \
                 backup, or continue in a new run with --from",
                dir.display(),
                names(self.inputs)
            );
            return Err(Error::invalid("DATA", reason));
        }
        // It may have been deleted only in part.
        files::remove_dir(&dir)?;
        files::publish_dir(&draft, &dir)?;
        Ok(dir)
    }

    fn prepare(&self, out: &Path) -> Result<Manifest, Error> {
        if self.is_silent {
            return Ok(data::prepare(self.inputs, out, self.options, &|_| {})?);
        }
        let what = names(self.inputs);
        let report = Report { what: &what, stage: Mutex::default() };
        let manifest = data::prepare(self.inputs, out, self.options, &|it| report.show(it))?;
        drop(report);
        // Otherwise an edit in the meantime would be cached under the hash of the old text.
        if Fingerprint::new(self.inputs, self.options, &mut |_, _| {})? != self.fingerprint {
            files::remove_dir(out)?;
            return Err(DataError::InputChanged { path: what.into() }.into());
        }
        let size = if manifest.is_masked() {
            format!("{} chats", manifest.documents)
        } else {
            format!("{} tokens", manifest.tokens)
        };
        progress::note(format_args!("prepared {what}: {size}"));
        for filter in manifest.filters.iter().filter(|filter| filter.dropped > 0) {
            progress::note(format_args!("left out {} ({})", filter.dropped, filter.name));
        }
        for input in manifest.inputs.iter().filter(|input| !input.origin.split.is_train()) {
            let split = input.origin.split;
            progress::note(format_args!("not training on {}: it is {split} data", input.name));
        }
        Ok(manifest)
    }
}

/// Shows the stages of a preparation, one bar after the other.
struct Report<'a> {
    what: &'a str,
    stage: Mutex<Option<(PrepareStage, ByteProgress)>>,
}

impl Report<'_> {
    fn show(&self, PrepareProgress { stage, done_bytes, total_bytes }: PrepareProgress) {
        let action = match &stage {
            PrepareStage::Check => "reading",
            PrepareStage::TrainTokenizer => "learning a vocabulary from",
            PrepareStage::Encode => "tokenizing",
            PrepareStage::LeftOut(left_out) => {
                return left_out.to_string().lines().for_each(progress::note);
            }
            _ => return,
        };
        let mut current = self.stage.lock().unwrap_or_else(PoisonError::into_inner);
        // The previous bar ends before the next begins.
        drop(current.take_if(|(shown, _)| *shown != stage));
        let start = || ByteProgress::start(format!("{action} {}", self.what), total_bytes);
        current.get_or_insert_with(|| (stage, start())).1.set(done_bytes);
    }
}

const WORK_DIR: &str = ".work";
/// Hashing this much takes long enough to show progress.
const LARGE_TEXT_BYTES: u64 = 1 << 30;
