//! [`TrainedText`]: what some models have been trained on, as far as that is on this machine.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_data::{
    CACHE_DIR, Corpus, InputEntry, InputList, Manifest, NamedSplit, NgramIndex, Overlap,
    ScoredText, SeenText, is_prepared,
};
use neuroshard_train::provenance::{SharedText, TrainingTexts};

use super::Error;
use super::data::{cache_beside, store_in_cache};
use super::model::{dataset_folder, member_in, run_of};
use crate::config::RunConfig;
use crate::progress;

/// The one check for trained text. Whatever scores a model asks it.
#[derive(Debug, Default)]
pub struct TrainedText {
    /// The datasets that are here, by their hashes.
    datasets: BTreeMap<Hash, PathBuf>,
    /// The others. Only the hashes of their files can be compared.
    missing: TrainingTexts,
    /// Whether a model has also read text of which nothing is known.
    has_unknown_text: bool,
    /// The result for a large dataset is kept beside this directory.
    run: Option<PathBuf>,
    results: Mutex<HashMap<Hash, Vec<bool>>>,
}

/// What one model has read, and where to look for that.
#[derive(Debug, Default)]
pub struct ModelReading {
    pub texts: TrainingTexts,
    /// Whether those are all since its weights were random.
    pub is_whole: bool,
    /// The settings of its run, which name its datasets and its parent.
    pub config: RunConfig,
    /// Its checkpoint, or the directory of its member.
    pub path: PathBuf,
}

impl TrainedText {
    /// Nothing yet. The cache beside `run` is searched for datasets, and keeps the results.
    pub fn new(run: Option<&Path>) -> Self {
        Self { run: run.map(Path::to_owned), ..Self::default() }
    }

    /// Adds the training text of the dataset in `dir`, if that can be read.
    pub fn add_dataset(&mut self, dir: &Path) {
        if let Some(manifest) = load(dir) {
            self.missing.restore_from(dir, &manifest);
            self.missing.remove(manifest.dataset_hash());
            self.datasets.insert(manifest.dataset_hash(), dir.to_owned());
        }
    }

    /// Adds text that cannot be searched.
    pub fn add_unknown_text(&mut self) {
        self.has_unknown_text = true;
    }

    /// Adds what a model and its ancestors have read.
    pub fn add_model(&mut self, reading: &ModelReading) {
        self.has_unknown_text |= !reading.is_whole;
        self.missing.extend(&reading.texts);
        for dir in Vec::from_iter(self.datasets.values().cloned()) {
            self.add_dataset(&dir);
        }
        let mut folders = Vec::from_iter(self.run.as_deref().map(cache_beside));
        folders.push(Path::new("runs").join(CACHE_DIR));
        let mut ancestor = Some((reading.path.clone(), Some(reading.config.clone())));
        for _ in 0..MAX_ANCESTORS {
            let Some((path, config)) = ancestor.take() else { break };
            folders.push(dataset_folder(&path));
            let Some(config) = config.filter(|_| !self.missing.hashes().is_empty()) else { break };
            config.data.dirs().for_each(|dir| self.add_if_missing(dir));
            ancestor = config.run.parent.as_deref().map(open_parent);
        }
        for folder in folders {
            for name in files::list_names(&folder).unwrap_or_default() {
                self.add_if_missing(&folder.join(name));
            }
        }
    }

    fn add_if_missing(&mut self, dir: &Path) {
        let wanted = self.missing.hashes();
        if !wanted.is_empty() && load(dir).is_some_and(|it| wanted.contains(&it.dataset_hash())) {
            self.add_dataset(dir);
        }
    }

    /// What the models have read of each of `texts`. This reads each dataset once, unless the
    /// result is cached.
    pub fn search(&self, texts: &[&dyn ScoredText]) -> Vec<SeenText> {
        let mut is_checked = !self.has_unknown_text && self.missing.hashes().is_empty();
        let all = texts.iter().filter(|_| !self.datasets.is_empty()).flat_map(|it| it.ngrams());
        let index = NgramIndex::new(all.collect());
        let mut is_found = vec![false; index.count()];
        for (hash, dir) in self.datasets.iter().filter(|_| index.count() > 0) {
            match self.search_dataset(&index, *hash, dir) {
                Ok(more) => is_found.iter_mut().zip(more).for_each(|(found, more)| *found |= more),
                Err(error) => {
                    tracing::debug!("not searched: {}", error.diagnose().summary());
                    is_checked = false;
                }
            }
        }
        let is_trained = |ngram| index.position(ngram).is_some_and(|place| is_found[place]);
        let has_any = is_found.contains(&true);
        let overlap = |text: &&dyn ScoredText| match has_any {
            true => text.overlap(&is_trained),
            false => Overlap::Passages(Vec::new()),
        };
        texts.iter().map(|text| SeenText { overlap: overlap(text), is_checked }).collect()
    }

    fn search_dataset(
        &self,
        index: &NgramIndex,
        hash: Hash,
        dir: &Path,
    ) -> Result<Vec<bool>, Error> {
        let mut key = Hasher::new(Domain::Evaluation);
        key.update(index.id().as_bytes()).update(hash.as_bytes());
        let key = key.finish();
        let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = results.get(&key) {
            return Ok(known.clone());
        }
        let corpus = Corpus::open(dir)?;
        let tokens = corpus.manifest().tokens;
        let run = self.run.as_deref().filter(|_| tokens >= MIN_CACHED_TOKENS);
        let name = format!("overlap-{:.32}", key.to_string());
        let stored = run.and_then(|run| {
            let bytes = files::read_regular(&cache_beside(run).join(&name), index.count() as u64);
            bytes
                .ok()
                .filter(|it| it.len() == index.count() && it.iter().all(|it| b"01".contains(it)))
        });
        let found = match stored {
            Some(digits) => digits.into_iter().map(|digit| digit == b'1').collect(),
            None => {
                if tokens >= MIN_ANNOUNCED_TOKENS {
                    progress::note(format_args!("searching {} for the scored text", corpus.name()));
                }
                let found = index.search(&corpus)?;
                let digits = Vec::from_iter(found.iter().map(|found| b'0' + u8::from(*found)));
                // A cache that is not writable only costs time.
                _ = run.map(|run| store_in_cache(run, &name, &digits));
                found
            }
        };
        Ok(results.entry(key).or_insert(found).clone())
    }

    /// Whether a dataset that is not here may have trained on what the one in `dir` holds out.
    pub fn may_have_heldout(&self, dir: &Path) -> Result<bool, Error> {
        let texts = &self.missing;
        let Some(own) = load(dir).filter(|_| !texts.hashes().is_empty()) else { return Ok(false) };
        let shared = texts.sharing_inputs(&InputList::load(dir, &own.recipe)?)?;
        Ok(!texts.is_complete() || shared.iter().any(|it| has_trained_on_heldout(it, &own)))
    }

    /// Whether a dataset that is not here has trained on one of the files with these hashes.
    pub fn has_any_file(
        &self,
        hashes: impl FnOnce() -> Result<HashSet<Hash>, Error>,
    ) -> Result<bool, Error> {
        if self.missing.datasets().is_empty() {
            return Ok(false);
        }
        let hashes = hashes()?;
        for dataset in self.missing.datasets() {
            let list = self.missing.inputs_of(dataset)?;
            let entries = list.iter().flat_map(InputList::entries);
            let mut trained =
                entries.filter(|it| it.split.is_train()).flat_map(|it| it.file.hashes());
            if trained.any(|hash| hashes.contains(&hash)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn load(dir: &Path) -> Option<Manifest> {
    is_prepared(dir).then(|| Manifest::load(dir).ok()).flatten()
}

/// The place of the model that `run.parent` names, and its settings if it is a run that is here.
pub(super) fn open_parent(origin: &str) -> (PathBuf, Option<RunConfig>) {
    let path = member_in(origin).unwrap_or(Path::new(origin));
    let read = |run: &Path| {
        let text = crate::config::read_text(&RunDir::new(run).config()).ok()?;
        let mut config = RunConfig::from_text("", &text, &[]).ok()?;
        config.find_inputs(run);
        Some(config)
    };
    (path.to_owned(), run_of(path).filter(|run| run.is_dir()).and_then(read))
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

const MAX_ANCESTORS: usize = 1000;
/// A smaller dataset is searched in a fraction of a second.
const MIN_CACHED_TOKENS: u64 = 1 << 22;
const MIN_ANNOUNCED_TOKENS: u64 = 1 << 28;
