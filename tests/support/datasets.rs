//! Datasets for tests that only need some tokens. They are prepared once, in cargo's directory for
//! the files of tests.

#![allow(dead_code, reason = "each test program uses a part")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use neuroshard::config::RunConfig;
use neuroshard_data::{
    Corpus, Dataset, MIN_VOCAB, Manifest, Options, Preparation, Recipe, generate_stories,
};

/// The dataset that `config` names, or else one that suits its model.
pub fn open(config: &RunConfig) -> Arc<Dataset> {
    open_or(config, with_tokens_below)
}

/// The dataset that `config` names, or else a [`frozen`] one.
pub fn open_frozen(config: &RunConfig) -> Arc<Dataset> {
    open_or(config, frozen)
}

fn open_or(config: &RunConfig, default: fn(usize) -> Arc<Dataset>) -> Arc<Dataset> {
    match config.data.first_dir() {
        Some(_) => Arc::new(Dataset::open(&config.data).unwrap()),
        None => default(config.model.dims().unwrap().vocab),
    }
}

/// The built-in stories, for sequences of up to 1,024 tokens that are all below `vocab`.
pub fn with_tokens_below(vocab: usize) -> Arc<Dataset> {
    prepared(vocab, Manifest::VERSION)
}

/// The same in version 3, whose tokens never change. It is for tests that pin a result's bits.
pub fn frozen(vocab: usize) -> Arc<Dataset> {
    prepared(vocab, 3)
}

fn prepared(vocab: usize, version: u32) -> Arc<Dataset> {
    static OPENED: Mutex<BTreeMap<(usize, u32), Arc<Dataset>>> = Mutex::new(BTreeMap::new());
    let open = || Arc::new(Corpus::open(&prepare(vocab, version)).unwrap().into());
    OPENED.lock().unwrap().entry((vocab, version)).or_insert_with(open).clone()
}

fn prepare(vocab: usize, version: u32) -> PathBuf {
    let mut text = generate_stories().into_bytes();
    let mut options = Options { vocab_size: vocab.min(4096), seq_len: 1024, ..Options::default() };
    if vocab < MIN_VOCAB {
        // Without merges, the visible ASCII characters are the tokens 1 to 94. This respells some
        // of the stories in the first of them.
        text.truncate(80_000);
        text.iter_mut().for_each(|byte| *byte = b'!' + *byte % (vocab - 1).min(94) as u8);
        options = Options { vocab_size: MIN_VOCAB, heldout_one_in: 16, ..Options::default() };
    }
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
    fs::create_dir_all(cache).unwrap();
    let temp = tempfile::tempdir_in(cache).unwrap();
    let inputs = [temp.path().join("text")];
    fs::write(&inputs[0], text).unwrap();
    let mut preparation = Preparation::new(&inputs, &options, &|_| {}).unwrap();
    if version == 3 {
        let mut recipe = serde_json::to_value(preparation.into_version_3().recipe()).unwrap();
        recipe["options"]["heldout_one_in"] = options.heldout_one_in.into();
        let recipe: Recipe = serde_json::from_value(recipe).unwrap();
        let list = recipe.own_list().unwrap();
        preparation =
            Preparation::from_recipe(&recipe, list, &inputs, None, None, &|_| {}).unwrap();
    }
    let dir = cache.join(format!("{:.16}", preparation.recipe().hash().to_string()));
    if !dir.exists() {
        let draft = temp.path().join("dataset");
        preparation.write(&draft, &|_| {}).unwrap();
        // Another test may have been faster.
        _ = fs::rename(draft, &dir);
    }
    dir
}
