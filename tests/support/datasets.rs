//! Datasets for tests that only need some tokens. They are prepared once, in cargo's directory for
//! the files of tests.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use neuroshard::config::RunConfig;
use neuroshard::job::prepare_stories;
use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_data::{Corpus, Dataset, MIN_VOCAB, Options, generate_stories, prepare};

/// The dataset that `config` names, or else one that suits its model.
pub fn open(config: &RunConfig) -> Arc<Dataset> {
    match config.data.first_dir() {
        Some(_) => Arc::new(Dataset::open(&config.data).unwrap()),
        None => with_tokens_below(config.model.dims().unwrap().vocab),
    }
}

/// The built-in stories, for sequences of up to 1,024 tokens that are all below `vocab`.
pub fn with_tokens_below(vocab: usize) -> Arc<Dataset> {
    static OPENED: Mutex<BTreeMap<usize, Arc<Dataset>>> = Mutex::new(BTreeMap::new());
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let open = || {
        let dir = match vocab {
            MIN_VOCAB.. => prepare_stories(&cache.join("run"), vocab, 1024).unwrap(),
            _ => prepare_with_few_characters(cache, vocab),
        };
        Arc::new(Corpus::open(&dir).unwrap().into())
    };
    OPENED.lock().unwrap().entry(vocab).or_insert_with(open).clone()
}

/// Without merges, the visible ASCII characters are the tokens 1 to 94. This respells some of the
/// stories in the first of them.
fn prepare_with_few_characters(cache: &Path, vocab: usize) -> PathBuf {
    let characters = (vocab - 1).min(94) as u8;
    let stories = generate_stories();
    let text = Vec::from_iter(stories.bytes().take(80_000).map(|byte| b'!' + byte % characters));
    let dir = cache.join(format!("{:.16}", Hash::digest(Domain::InputText, &text).to_string()));
    if !dir.exists() {
        fs::create_dir_all(cache).unwrap();
        let temp = tempfile::tempdir_in(cache).unwrap();
        let [input, draft] = ["text.txt", "dataset"].map(|name| temp.path().join(name));
        fs::write(&input, text).unwrap();
        let options = Options { vocab_size: MIN_VOCAB, heldout_one_in: 16, ..Options::default() };
        prepare(&[input], &draft, &options, &|_| {}).unwrap();
        // Another test may have been faster.
        _ = fs::rename(draft, &dir);
    }
    dir
}
