//! Which datasets a federation can train on.

use std::path::Path;

use super::Genesis;
use crate::data::{Corpus, DataError, Dataset, Manifest};
use crate::protocol::DataSource;

impl Genesis {
    /// The genesis dataset as a part of a mixture. It counts as the first founder's.
    pub fn data_source(&self) -> Option<DataSource> {
        let (bundle, contributor) = (self.federation.data_bundle?, self.members.first()?.key);
        Some(DataSource { bundle, weight: 1, contributor })
    }

    /// Checks every byte of a dataset, and that no trainer can fail on it. A contributed dataset
    /// must have the tokenizer of the genesis dataset in `original`; without that, it must be the
    /// genesis dataset itself.
    pub fn check_dataset(&self, dir: &Path, original: Option<&Path>) -> Result<(), DataError> {
        // Before the tokenizer is loaded: a hostile one could exhaust the node's memory.
        let tokenizer = |dir: &Path| std::fs::read(dir.join(Manifest::TOKENIZER_FILE)).ok();
        if let Some(original) = original.filter(|original| tokenizer(original) != tokenizer(dir)) {
            let reason = format!(
                "prepared with another tokenizer; prepare it again with --tokenizer {}",
                original.join(Manifest::TOKENIZER_FILE).display()
            );
            return Err(DataError::Input { path: dir.to_owned(), reason });
        }
        let corpus = Corpus::open(dir)?;
        match original {
            Some(original) => {
                let original = Corpus::open(original)?;
                corpus.expect_tokenizer_of(&original)?;
                Corpus::expect_one_template([&original, &corpus])?;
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
