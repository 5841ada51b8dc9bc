//! Which datasets a federation can train on.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use neuroshard_data::{Corpus, DataError, Dataset, Manifest, SETTINGS_FILES, TOKENIZER_CONFIG};

use super::Genesis;

impl Genesis {
    /// Checks every byte of a dataset, and that no trainer can fail on it. A contributed dataset
    /// must have the tokenizer of the genesis dataset in `original`, and its chat settings or none.
    /// Without `original`, it must be the genesis dataset itself.
    pub fn check_dataset(&self, dir: &Path, original: Option<&Path>) -> Result<(), DataError> {
        // Before the tokenizer is loaded: a hostile one could exhaust the node's memory.
        let tokenizer =
            |dir: &Path| files::read(&dir.join(Manifest::TOKENIZER_FILE)).ok().flatten();
        if let Some(original) = original.filter(|original| tokenizer(original) != tokenizer(dir)) {
            let reason = format!(
                "prepared with another tokenizer; prepare it again with {tokenizer} {}",
                quote(original.join(Manifest::TOKENIZER_FILE)),
                tokenizer = named("tokenizer")
            );
            return Err(DataError::Input { path: dir.to_owned(), reason });
        }
        original.map_or(Ok(()), |original| check_settings_size(dir, original))?;
        let corpus = Corpus::open(dir)?;
        match original {
            Some(original) => {
                let original = Corpus::open(original)?;
                corpus.expect_tokenizer_of(&original)?;
                // Exports include these settings, which could carry a prompt or remote code.
                if corpus.chat_settings().is_some_and(|own| Some(own) != original.chat_settings()) {
                    return Err(other_settings(dir.join(TOKENIZER_CONFIG), original.dir()));
                }
                if let Some(reason) = corpus.manifest().cut_chats(self.train.seq_len) {
                    return Err(DataError::Input { path: dir.to_owned(), reason });
                }
            }
            None if self.is_dataset(corpus.manifest()) => {}
            None => {
                let reason = "not the dataset that federation.dataset names".into();
                return Err(DataError::Input { path: dir.to_owned(), reason });
            }
        }
        corpus.verify(&|_| {})?;
        corpus.check_tokens(self.model.dims().map_or(0, |dims| dims.vocab))?;
        // Any dataset has a block to train on, so it is enough that a sequence fits into one.
        Dataset::from(corpus).num_train_sequences(self.train.seq_len).map(drop)
    }

    /// Whether this is the manifest of the genesis dataset, as far as the genesis file tells.
    pub fn is_dataset(&self, manifest: &Manifest) -> bool {
        self.federation.dataset.is_none_or(|hash| hash == manifest.dataset_hash())
    }
}

/// Parsed JSON can take over a hundred times the size of its file.
fn check_settings_size(dir: &Path, original: &Path) -> Result<(), DataError> {
    let size = |dir: &Path, name| files::metadata(&dir.join(name)).map_or(0, |file| file.len());
    let is_large = |name: &_| size(dir, *name) > size(original, *name).max(MAX_NEW_SETTINGS_BYTES);
    SETTINGS_FILES
        .into_iter()
        .find(is_large)
        .map_or(Ok(()), |name| Err(other_settings(dir.join(name), original)))
}

fn other_settings(path: PathBuf, original: &Path) -> DataError {
    let reason = format!(
        "a contribution cannot change the federation's chat template or its settings; prepare \
         it again with {tokenizer} {} and without {template}. A federation whose first \
         dataset has no template cannot train on chats",
        quote(original.join(Manifest::TOKENIZER_FILE)),
        tokenizer = named("tokenizer"),
        template = named("chat_template")
    );
    DataError::Input { path, reason }
}

/// Enough to name an end-of-document token.
const MAX_NEW_SETTINGS_BYTES: u64 = 4096;
