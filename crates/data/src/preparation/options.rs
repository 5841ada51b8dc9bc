//! The options of a preparation.

use std::path::PathBuf;

use neuroshard_base::crypto::{Domain, Hash};
use serde::{Deserialize, Serialize};

use super::left_out::MaxBadRecords;
use crate::storage::split::MAX_SEQ_LEN;
use crate::tokenization::tokenizer::{MAX_VOCAB, MIN_VOCAB};
use crate::{Columns, DataError};

/// How text becomes a dataset.
///
/// A [`Recipe`](crate::Recipe) stores and hashes this very value, so it cannot miss an option. It
/// skips the paths, and has the hashes of what they name. A new field needs a serde default with
/// which the tokens stay as they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    /// Number of tokens in the vocabulary that is trained. Default 0: it suits the amount of text.
    pub vocab_size: usize,
    /// A `tokenizer.json` to use instead. Default none.
    #[serde(skip)]
    pub tokenizer: Option<PathBuf>,
    /// The text of its end-of-document token. Default: from the files next to it, or found by name.
    pub end_token: Option<String>,
    /// A chat template for that tokenizer: `chatml`, or a Jinja file. Default none. A tokenizer
    /// that is trained on chats always gets `chatml`.
    #[serde(skip)]
    pub chat_template: Option<PathBuf>,
    /// Whether a given tokenizer without a template gets `chatml` for chats. Default false.
    pub add_missing_template: bool,
    /// Whether special tokens in the text are spelled out instead of parsed. Default false.
    pub split_special_tokens: bool,
    /// Which columns are read, and whether duplicates are kept.
    pub text: TextOptions,
    /// Where on the Hugging Face Hub the inputs come from. It is only recorded. Default none.
    pub hub: Option<HubSource>,
    /// Stops after this many records of the training files, readable or not. Validation and test
    /// files stay complete. Default none.
    pub rows: Option<u64>,
    /// The maximum number of unreadable records to skip.
    pub max_bad_records: MaxBadRecords,
    /// A TOML file with the licences and sources of the inputs. Default none.
    #[serde(skip)]
    pub inputs_info: Option<PathBuf>,
    /// The file with the key that signs the root. Default none: it is not signed.
    #[serde(skip)]
    pub sign: Option<PathBuf>,
    /// The maximum number of tokens in a shard. Default 2^26: 128 MiB of two-byte tokens.
    pub shard_tokens: u64,
    /// The length of the sequences that chats are packed into, and the most that a run takes by
    /// default. Default 0: it fits all chats but the outliers, or suits the amount of text.
    pub seq_len: u64,
    /// The most that such a fitted length may be. Default: the context of the model that
    /// `tokenizer` belongs to, within 256 to 8192, or else 2048.
    pub max_seq_len: Option<u64>,
    /// About one part in this many is held out, or more of a small corpus. 0 holds out nothing.
    /// Default 64.
    pub heldout_one_in: u64,
    /// Key for the order of chats. Default 1.
    pub seed: u64,
    /// Whether files named as validation or test data are inputs like any other. Default false.
    pub ignore_splits: bool,
    /// Whether documents of text must not attend to each other. Chats never do. Default false.
    pub mask_documents: bool,
    /// Whether only private training may read it: see [`Self::for_private_text`]. Default false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
    /// Whether the given tokenizer was learned with `vocab_size` from this text and the others of a
    /// mixture that say so. It is only recorded, for an audit to learn it again. Default false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shares_tokenizer: bool,
    /// Whether the corpus is not named after its one file, because others may get the dataset.
    /// Default false.
    #[serde(skip)]
    pub hides_file_name: bool,
}

/// How records become documents: the options that `train` shares with `prepare`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TextOptions {
    /// What to read from JSON records and tables. Default: chats in a known layout, or else `text`.
    pub columns: Option<Columns>,
    /// Whether a document that equals an earlier one is kept. Default false.
    pub keep_duplicates: bool,
}

/// A part of a dataset on the Hugging Face Hub.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HubSource {
    /// `OWNER/DATASET`.
    pub repository: String,
    /// The full hash of the commit.
    pub commit: String,
    /// The subset, which the Hub also calls a config.
    pub subset: String,
    /// The split.
    pub split: String,
    /// The first files of the split, which were taken.
    pub files: HubFiles,
}

/// Identifies a list of paths in a repository, without naming them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HubFiles {
    /// Number of paths.
    pub count: usize,
    /// Hash of their list in Borsh, domain `Preparation`.
    pub hash: Hash,
}

impl HubFiles {
    /// The identity of `paths`.
    pub fn new(paths: &[String]) -> Self {
        // Writing to memory cannot fail for this type.
        let bytes = borsh::to_vec(paths).unwrap_or_default();
        Self { count: paths.len(), hash: Hash::digest(Domain::Preparation, &bytes) }
    }
}

impl HubSource {
    /// The name of the dataset, without its owner.
    pub(crate) fn name(&self) -> &str {
        self.repository.rsplit('/').next().unwrap_or_default()
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            vocab_size: 0,
            tokenizer: None,
            end_token: None,
            chat_template: None,
            add_missing_template: false,
            split_special_tokens: false,
            text: TextOptions::default(),
            hub: None,
            rows: None,
            max_bad_records: MaxBadRecords::Few,
            inputs_info: None,
            sign: None,
            shard_tokens: 1 << 26,
            seq_len: 0,
            max_seq_len: None,
            heldout_one_in: 64,
            seed: 1,
            ignore_splits: false,
            mask_documents: false,
            private: false,
            shares_tokenizer: false,
            hides_file_name: false,
        }
    }
}

impl Options {
    /// These options for a text that differential privacy will protect. Nothing is learned from it,
    /// and no document affects the tokens of another.
    #[must_use]
    pub fn for_private_text(self) -> Self {
        let vocab_size = if self.tokenizer.is_some() { 0 } else { MIN_VOCAB };
        Self { vocab_size, split_special_tokens: true, heldout_one_in: 0, private: true, ..self }
    }

    /// Checks the ranges of the numbers, which may come from a stranger's recipe.
    pub(super) fn check(&self) -> Result<(), DataError> {
        let is_used = self.tokenizer.is_none() && self.vocab_size > 0;
        if is_used && !(MIN_VOCAB..=MAX_VOCAB).contains(&self.vocab_size) {
            return Err(DataError::OutOfRange {
                key: "vocab_size",
                value: self.vocab_size as u64,
                bounds: "257 (one token per byte, and the end of text) to 16777216",
            });
        }
        if !(MIN_SHARD_TOKENS..=MAX_SHARD_TOKENS).contains(&self.shard_tokens) {
            return Err(DataError::OutOfRange {
                key: "shard_tokens",
                value: self.shard_tokens,
                bounds: "1024 to 2^36",
            });
        }
        if self.rows == Some(0) {
            return Err(DataError::OutOfRange { key: "rows", value: 0, bounds: "at least 1" });
        }
        if self.heldout_one_in == 1 || self.heldout_one_in > 1 << 20 {
            let value = self.heldout_one_in;
            let bounds = "2 to 1048576, or 0";
            return Err(DataError::OutOfRange { key: "heldout_one_in", value, bounds });
        }
        let given = (self.seq_len > 0).then_some(("seq_len", self.seq_len));
        for (key, value) in given.into_iter().chain(self.max_seq_len.map(|it| ("max_seq_len", it)))
        {
            if !(1..=MAX_SEQ_LEN).contains(&value) {
                return Err(DataError::OutOfRange { key, value, bounds: "1 to 16777216" });
            }
        }
        Ok(())
    }
}

const MIN_SHARD_TOKENS: u64 = 1024;
const MAX_SHARD_TOKENS: u64 = 1 << 36;
