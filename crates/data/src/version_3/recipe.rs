//! The stored types of version 3, and the bytes by which its root covers them.
//!
//! Nothing here may change: the order of the fields is that of their Borsh encoding.

use std::path::Path;

use borsh::BorshSerialize;
use neuroshard_base::crypto::{Domain, Hash, PeerSignature};
use neuroshard_base::files;
use serde::{Deserialize, Serialize};

use crate::{DataError, FilterEntry, ShardEntry};

pub(crate) const VERSION: u32 = 3;

/// `manifest.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Manifest {
    pub version: u32,
    pub root: Hash,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed: Option<PeerSignature>,
    pub tokenizer: Hash,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tokenizer_settings: Option<Hash>,
    pub vocab_size: usize,
    pub token_bytes: u32,
    pub tokens: u64,
    pub documents: u64,
    pub documents_by_input: Vec<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub separator: Option<u32>,
    pub split: SplitRule,
    pub filters: Vec<FilterEntry>,
    pub shards: Vec<ShardEntry>,
    pub recipe: Recipe,
}

/// One of every `heldout_one_in` blocks is held out, unless there are validation tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SplitRule {
    pub block_tokens: u64,
    pub heldout_one_in: u64,
    pub seed: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub validation_tokens: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub test_tokens: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, BorshSerialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Recipe {
    pub options: Options,
    pub tokenizer: Option<Hash>,
    pub template: Option<Hash>,
    pub inputs: Vec<InputEntry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, BorshSerialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Options {
    /// Borsh writes 64 bits.
    pub vocab_size: usize,
    pub end_token: Option<String>,
    pub add_missing_template: bool,
    pub split_special_tokens: bool,
    pub text: TextOptions,
    pub hub: Option<HubSource>,
    pub rows: Option<u64>,
    pub max_bad_records: MaxBadRecords,
    pub shard_tokens: u64,
    pub block_tokens: Option<u64>,
    pub seq_len: u64,
    pub max_seq_len: Option<u64>,
    pub heldout_one_in: u64,
    pub seed: u64,
    pub ignore_splits: bool,
    pub mask_documents: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, BorshSerialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TextOptions {
    pub columns: Option<Columns>,
    pub keep_duplicates: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, BorshSerialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct HubSource {
    pub repository: String,
    pub commit: String,
    pub subset: String,
    pub split: String,
    pub files: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, BorshSerialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MaxBadRecords {
    Few,
    Count(u64),
    PerMillion(u64),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, BorshSerialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct InputEntry {
    /// It affects the root, but no token. It is empty in a recipe from an export of version 4.
    pub name: String,
    pub file: InputFile,
    pub columns: Option<Columns>,
    pub split: NamedSplit,
    pub licence: String,
    pub source: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, BorshSerialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct InputFile {
    pub format: String,
    pub bytes: u64,
    pub hash: Hash,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<Hash>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, BorshSerialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Columns {
    Text(String),
    Chats,
    QuestionAndAnswer(String, String),
}

#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    BorshSerialize,
)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NamedSplit {
    #[default]
    Train,
    Validation,
    Test,
}

impl Manifest {
    /// Computes the root, writes the manifest into `dir`, and returns it as the program reads it.
    pub fn save(mut self, dir: &Path) -> Result<crate::Manifest, DataError> {
        let path = dir.join(crate::Manifest::FILE);
        let fail = |error: serde_json::Error| DataError::Manifest {
            path: path.clone(),
            reason: error.to_string(),
        };
        let mut read = self.clone().convert(self.hash_provenance()).map_err(fail)?;
        read.split()?;
        // Only a manifest without shards has no root, and its split would have failed.
        read.root = read.compute_root().unwrap_or(read.root);
        self.root = read.root;
        files::replace_json(&path, &self)?;
        Ok(read)
    }

    /// The hash of the recipe, and of what became of its inputs.
    pub fn hash_provenance(&self) -> Hash {
        let filters = self.filters.iter().map(|it| (&it.name, it.version, it.dropped));
        let filters = Vec::from_iter(filters);
        let all = (self.recipe.hash(), &self.documents_by_input, filters, self.tokenizer_settings);
        Hash::digest(Domain::Provenance, &encode(all))
    }
}

impl Recipe {
    pub fn hash(&self) -> Hash {
        Hash::digest(Domain::Preparation, &encode((VERSION, self)))
    }

    pub fn has_chats(&self) -> bool {
        let mut columns = self.inputs.iter().filter_map(|input| input.columns.as_ref());
        columns.any(|columns| !matches!(columns, Columns::Text(_)))
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            vocab_size: 0,
            end_token: None,
            add_missing_template: false,
            split_special_tokens: false,
            text: TextOptions::default(),
            hub: None,
            rows: None,
            max_bad_records: MaxBadRecords::Few,
            shard_tokens: 1 << 26,
            block_tokens: None,
            seq_len: 0,
            max_seq_len: None,
            heldout_one_in: 64,
            seed: 1,
            ignore_splits: false,
            mask_documents: false,
        }
    }
}

fn encode(value: impl BorshSerialize) -> Vec<u8> {
    // Writing to memory cannot fail for these types.
    borsh::to_vec(&value).unwrap_or_default()
}

fn is_zero(tokens: &u64) -> bool {
    *tokens == 0
}
