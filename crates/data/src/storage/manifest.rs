//! `manifest.json` of a prepared dataset: its contents and their hashes.

use std::path::Path;

use neuroshard_base::crypto::{Domain, Hash, Hasher, PeerId, PeerSignature, SigningKey, merkle};
use neuroshard_base::error_chain::abbreviate;
use neuroshard_base::files;
use neuroshard_base::format::{self, Evidence, Fields};
use neuroshard_base::naming::named;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::documents::separator_bytes;
use super::facts::{Facts, shard_leaf};
use super::recipe::hash_json;
use super::shard::read_bounded;
use super::split::{Split, SplitRule};
use super::version_2;
use crate::tokenization::tokenizer::MAX_VOCAB;
use crate::{DataError, FilterEntry, InputList, Recipe, RecipeContents, version_3};

/// The contents of `manifest.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The version that it is stored in: [`Manifest::VERSION`], or an earlier one.
    pub version: u32,
    /// The root of the dataset, see [`Manifest::compute_root`].
    pub root: Hash,
    /// The signature of the root. `None` if it is not signed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed: Option<PeerSignature>,
    /// Hash of `tokenizer.json`, domain `Tokenizer`.
    pub tokenizer: Hash,
    /// Hash of the settings beside it, if it has any. Models inherit their chat template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tokenizer_settings: Option<Hash>,
    /// All tokens are below this.
    pub vocab_size: usize,
    /// Bytes per token in the shards: 2 or 4.
    pub token_bytes: u32,
    /// Number of tokens in all shards.
    pub tokens: u64,
    /// Number of documents. An end-of-text token follows each, unless they are chats.
    pub documents: u64,
    /// How many of them have tokens before the held-out stream.
    pub training_documents: u64,
    /// The token between documents, as it is stored, if they must not attend to each other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub separator: Option<u32>,
    /// Which tokens are held out.
    pub split: SplitRule,
    /// The rules that removed documents, in the order of their use.
    pub filters: Vec<FilterEntry>,
    /// The shards, in the order of the tokens.
    pub shards: Vec<ShardEntry>,
    /// The inputs and options from which all of this follows. See [`Manifest::has_recipe`].
    pub recipe: Recipe,
    /// The hash of what was stored besides the shards, the root and its signature.
    #[serde(skip, default = "unsealed")]
    pub provenance: Hash,
}

/// A shard in the manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShardEntry {
    /// Name within the directory.
    pub file: String,
    pub tokens: u64,
    /// Hash of the tokens' bytes, domain `TokenShard`.
    pub hash: Hash,
}

impl Manifest {
    /// The version that is written. A recipe gives the same root in every release.
    pub const VERSION: u32 = 4;
    /// The name of the manifest in its directory.
    pub const FILE: &str = "manifest.json";
    /// The name of the tokenizer in the directory.
    pub const TOKENIZER_FILE: &str = "tokenizer.json";

    /// Reads and checks the manifest of a prepared directory.
    pub fn load(dir: &Path) -> Result<Self, DataError> {
        if !files::exists(&dir.join(Self::FILE)) {
            return Err(DataError::NotPrepared { dir: dir.into() });
        }
        let path = dir.join(Self::FILE);
        Self::parse(&read_bounded(&path, MAX_FILE_BYTES)?, &path)
    }

    /// Parses and checks a manifest. Errors name `path`.
    pub fn parse(bytes: &[u8], path: &Path) -> Result<Self, DataError> {
        let fail = |reason: String| DataError::Manifest {
            path: path.into(),
            reason: abbreviate(&reason, 1000),
        };
        // A proof can embed a larger one than any dataset may have.
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(fail(format!("over {MAX_FILE_BYTES} bytes")));
        }
        let manifest = FORMAT.parse(bytes).map_err(|error| match error {
            format::Error::Version(versions) => DataError::Version { path: path.into(), versions },
            format::Error::Damaged(why) => fail(format!("not a manifest: {why}")),
        })?;
        manifest.check().map_err(|e| fail(e.to_string()))?;
        Ok(manifest)
    }

    /// Whether its recipe can prepare it again. That of version 2 has only the inputs.
    pub fn has_recipe(&self) -> bool {
        self.recipe.is_complete()
    }

    /// The names of all files that may belong to the dataset.
    pub fn file_names(&self) -> impl Iterator<Item = &str> {
        let small = [Self::FILE, Self::TOKENIZER_FILE, InputList::FILE].into_iter();
        let small = small.chain(crate::tokenization::end_token::SETTINGS_FILES);
        small.chain(self.shards.iter().map(|shard| shard.file.as_str()))
    }

    /// Whether the dataset consists of chats, which are packed into blocks and have a loss mask.
    pub fn is_masked(&self) -> bool {
        self.recipe.has_chats()
    }

    /// The problem for differential privacy and its remedy, if some chat became several documents.
    pub fn split_chats(&self) -> Option<&'static str> {
        self.filters.iter().any(|filter| filter.name == FilterEntry::SPLIT_CHATS).then_some(
            "some chats were split into several examples, so epsilon would not cover a whole chat; \
             keep one answer per chat switched on, or use a template that keeps earlier turns",
        )
    }

    /// The tokens before the held-out stream. Up to version 3, some of them are held out.
    pub fn training_tokens(&self) -> u64 {
        self.tokens.saturating_sub(self.split.validation_tokens + self.split.test_tokens)
    }

    /// The sequences of `seq_len` predictions that one epoch reads. The held-out ones are not among
    /// them. `None` if the dataset has no such sequences.
    pub fn epoch_sequences(&self, seq_len: usize) -> Option<u64> {
        let split = self.split().ok()?;
        let seq_len = seq_len as u64;
        (1..=split.max_seq_len()).contains(&seq_len).then(|| split.num_train(seq_len))
    }

    /// The default length of a run on chats: two epochs, as for SmolLM2 (arXiv:2502.02737).
    pub fn fine_tuning_tokens(&self) -> u64 {
        2 * self.training_tokens()
    }

    /// The problem and its remedy, if sequences of `seq_len` would split its chats.
    pub fn cut_chats(&self, seq_len: usize) -> Option<String> {
        let packed = self.split.block_tokens.saturating_sub(1);
        (self.is_masked() && (seq_len as u64) < packed).then(|| {
            format!(
                "the chats are packed for train.seq_len = {packed}, so some answers would be cut \
                 off from their questions; prepare them with {} {seq_len}",
                named("seq_len")
            )
        })
    }

    /// The split of this dataset.
    pub(crate) fn split(&self) -> Result<Split, DataError> {
        Split::new(self.split, self.tokens)
    }

    /// The root over everything in the manifest except its signature. A genesis file names it, and
    /// the proof of a sequence leads to it. `None` if the manifest has no shards.
    pub fn compute_root(&self) -> Option<Hash> {
        Some(self.facts().root(&merkle::root(&self.shard_leaves())?))
    }

    /// Sets the provenance and the root to those of the fields, as this release writes them.
    pub fn seal(&mut self) {
        let shards = std::mem::take(&mut self.shards);
        let mut json = json!(self);
        if let Some(fields) = json.as_object_mut() {
            fields.retain(|key, _| !["root", "signed", "shards"].contains(&key.as_str()));
        }
        self.provenance = hash_json(Domain::Provenance, &json);
        self.shards = shards;
        // A manifest without shards has no root, and is never accepted.
        self.root = self.compute_root().unwrap_or(self.root);
    }

    /// Returns an error if the root of the manifest of `dir` is not `root`.
    pub fn expect_root(&self, dir: &Path, root: &Hash) -> Result<(), DataError> {
        if self.root == *root {
            return Ok(());
        }
        let reason = format!("root = {}, not {root}: it is another dataset", self.root);
        Err(DataError::Manifest { path: dir.join(Self::FILE), reason })
    }

    /// Returns an error if `maker` did not sign the manifest of `dir`.
    pub fn expect_maker(&self, dir: &Path, maker: &PeerId) -> Result<(), DataError> {
        // The signature itself was checked when the manifest was loaded.
        let reason = match &self.signed {
            Some(signed) if signed.signer == *maker => return Ok(()),
            Some(signed) => format!("signed by {}, not by {maker}", signed.signer),
            None => format!("not signed, so not by {maker}"),
        };
        Err(DataError::Manifest { path: dir.join(Self::FILE), reason })
    }

    /// Signs the root.
    pub fn sign(&mut self, key: &SigningKey) {
        self.signed = Some(PeerSignature::new(key, Domain::SignedDataset, self.root.as_bytes()));
    }

    /// The contents of the root besides the shards.
    pub(crate) fn facts(&self) -> Facts {
        Facts {
            tokenizer: self.tokenizer,
            vocab_size: self.vocab_size as u64,
            token_bytes: self.token_bytes,
            tokens: self.tokens,
            documents: self.documents,
            split: self.split,
            separator: self.separator,
            shards: self.shards.len() as u64,
            provenance: self.provenance,
        }
    }

    /// The leaves of the tree over all shards.
    pub(crate) fn shard_leaves(&self) -> Vec<Hash> {
        let mut start = 0;
        let leaf = |ShardEntry { tokens, hash, .. }: &ShardEntry| {
            let leaf = shard_leaf(start, *tokens, hash);
            start += tokens;
            leaf
        };
        self.shards.iter().map(leaf).collect()
    }

    /// Writes the manifest file into `dir`.
    pub(crate) fn save(&self, dir: &Path) -> Result<(), DataError> {
        Ok(files::replace_json(&dir.join(Self::FILE), self)?)
    }

    /// Identity of the data: tokenizer, shards, split and separator, but not the names of files.
    pub fn dataset_hash(&self) -> Hash {
        let mut hasher = Hasher::new(Domain::Dataset);
        hasher.update(b"prepared").update(self.tokenizer.as_bytes());
        let SplitRule { block_tokens, heldout_one_in, seed, .. } = self.split;
        let numbers = [self.vocab_size as u64, self.tokens, block_tokens, heldout_one_in, seed];
        for number in numbers {
            hasher.update(&number.to_le_bytes());
        }
        for shard in &self.shards {
            hasher.update(&shard.tokens.to_le_bytes()).update(shard.hash.as_bytes());
        }
        hasher.update(&self.split.file_split_bytes());
        hasher.update(&separator_bytes(self.separator)).finish()
    }

    /// Returns the first inconsistency between the manifest's fields.
    fn check(&self) -> Result<(), InvalidField> {
        let Self { vocab_size, tokens, root, .. } = *self;
        let count = self.shards.len();
        within("vocab_size", vocab_size as u64, MAX_VOCAB as u64)?;
        expect("token_bytes", self.token_bytes, token_bytes(vocab_size, self.is_masked()))?;
        within("number of shards", count as u64, MAX_SHARDS as u64)?;
        for (i, shard) in self.shards.iter().enumerate() {
            expect(&format!("shards[{i}].file"), &shard.file, &shard_name(i))?;
            within(&format!("shards[{i}].tokens"), shard.tokens, MAX_TOKENS)?;
        }
        // At most 2^20 terms, each at most 2^40.
        expect("tokens", tokens, self.shards.iter().map(|shard| shard.tokens).sum())?;
        self.split().map_err(InvalidField::Split)?;
        if self.is_masked() && self.separator.is_none() {
            return Err(InvalidField::NoSeparator);
        }
        if self.filters.len() > MAX_FILTERS {
            return Err(InvalidField::Filters(self.filters.len()));
        }
        expect("recipe.version", self.recipe.version, self.version)?;
        within("recipe.inputs.files", self.recipe.inputs.files.into(), MAX_INPUTS)?;
        within("documents", self.documents, tokens)?;
        if self.training_documents > self.documents {
            within("training_documents", self.training_documents, self.documents)?;
        }
        if self.compute_root() != Some(root) {
            return Err(InvalidField::Root(root));
        }
        match &self.signed {
            Some(signed) if !signed.verify(Domain::SignedDataset, root.as_bytes()) => {
                Err(InvalidField::Signature(signed.signer))
            }
            _ => Ok(()),
        }
    }
}

/// A field that is out of range or contradicts the others.
#[derive(Debug, thiserror::Error)]
enum InvalidField {
    #[error("{field} = {value}: must be {expected}")]
    Value { field: String, value: String, expected: String },
    #[error("separator: missing, although the inputs are chats")]
    NoSeparator,
    #[error("{0} filters: must be at most {MAX_FILTERS}")]
    Filters(usize),
    #[error(transparent)]
    Split(DataError),
    #[error("root = {0} is not the root of the other fields: the manifest was modified")]
    Root(Hash),
    #[error("signed: {0} did not sign this root")]
    Signature(PeerId),
}

fn expect<T: PartialEq + std::fmt::Debug>(
    field: &str,
    value: T,
    expected: T,
) -> Result<(), InvalidField> {
    if value == expected {
        return Ok(());
    }
    let value = format!("{value:?}");
    let expected = format!("{expected:?}");
    Err(InvalidField::Value { field: field.into(), value, expected })
}

fn within(field: &str, value: u64, most: u64) -> Result<(), InvalidField> {
    if (1..=most).contains(&value) {
        return Ok(());
    }
    let value = value.to_string();
    let expected = format!("1 to {most}");
    Err(InvalidField::Value { field: field.into(), value, expected })
}

/// Bytes per token for a vocabulary of `vocab_size`, with or without a loss mask.
pub(crate) fn token_bytes(vocab_size: usize, is_masked: bool) -> u32 {
    if vocab_size <= 1 << 16 && !is_masked { 2 } else { 4 }
}

/// The name of shard `index` in its directory.
pub(crate) fn shard_name(index: usize) -> String {
    format!("shard-{index:06}.tokens")
}

/// Parses version 4. Its provenance follows from the stored JSON, and not from the structs.
fn read(bytes: &[u8]) -> serde_json::Result<Manifest> {
    #[derive(Deserialize)]
    struct Typed {
        #[serde(rename = "recipe")]
        _recipe: RecipeContents,
    }
    #[derive(Deserialize)]
    struct Covered {
        #[serde(rename = "root")]
        _root: IgnoredAny,
        #[serde(rename = "signed")]
        _signed: Option<IgnoredAny>,
        #[serde(rename = "shards")]
        _shards: IgnoredAny,
        #[serde(flatten)]
        fields: Fields,
    }
    // A stranger's JSON could fill the memory, so none is kept before it is known to fit its type.
    serde_json::from_slice::<Typed>(bytes)?;
    let manifest = serde_json::from_slice(bytes)?;
    let Covered { fields, .. } = serde_json::from_slice(bytes)?;
    Ok(Manifest { provenance: hash_json(Domain::Provenance, &fields.into()), ..manifest })
}

fn unsealed() -> Hash {
    Hash([0; 32])
}

const FORMAT: Evidence<Manifest> = Evidence(&[
    (version_2::VERSION as u64, version_2::read),
    (version_3::recipe::VERSION as u64, version_3::read),
    (Manifest::VERSION as u64, read),
]);

pub(super) const MAX_FILE_BYTES: u64 = 256 << 20;
/// The maximum number of shards a directory may have.
pub(crate) const MAX_SHARDS: usize = 1 << 20;
/// More than an [`InputList`] has room for.
const MAX_INPUTS: u64 = 1 << 25;
const MAX_FILTERS: usize = 64;
/// The maximum number of tokens a shard may have.
pub(crate) const MAX_TOKENS: u64 = 1 << 40;
