//! `inputs.jsonl`: the inputs of a recipe, one on each line and without their names.
//!
//! A corpus may have millions of files, so everything else has only an [`InputSummary`].

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::error_chain::abbreviate;
use neuroshard_base::files;
use serde::{Deserialize, Serialize};

use super::shard::read_bounded;
use crate::{Columns, DataError, NamedSplit, Recipe};

/// The inputs of a recipe, in its order. Copies share their memory.
#[derive(Clone, Debug)]
pub struct InputList {
    summary: InputSummary,
    entries: Arc<Vec<InputEntry>>,
    stored: Arc<Vec<u8>>,
}

/// The lists of several recipes, as a run or an export stores them: with an empty line between any
/// two. Each is found by its hash, so these bytes need not be trusted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InputLists {
    stored: Vec<u8>,
    ranges: HashMap<Hash, Range<usize>>,
}

/// What a recipe says about its [`InputList`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InputSummary {
    /// Hash of the list's bytes, domain `Preparation`.
    pub hash: Hash,
    /// Number of inputs.
    pub files: u32,
    /// The sum of their sizes.
    pub bytes: u64,
    /// Whether they are read as chats.
    pub chats: bool,
}

/// An input of a recipe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InputEntry {
    /// Its contents.
    pub file: InputFile,
    /// What is read from its records. `None` for text and token files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub columns: Option<Columns>,
    /// The split that its name assigned it to.
    #[serde(default, skip_serializing_if = "NamedSplit::is_train")]
    pub split: NamedSplit,
}

/// What identifies an input under any name.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InputFile {
    /// How it is read, such as `txt`, `jsonl` or `parquet`, with `+gz` or `+zst` if compressed.
    pub format: String,
    /// Bytes of the file.
    pub bytes: u64,
    /// Hash of the file's bytes, domain `InputText`.
    pub hash: Hash,
    /// The same for the index of Megatron's tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<Hash>,
    /// The same for its text, if that differs from its bytes: unpacked, in UTF-8 and with LF.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<Hash>,
}

impl InputFile {
    /// Two files have the same text, however they were saved, if they share one of these.
    pub fn hashes(&self) -> impl Iterator<Item = Hash> + use<> {
        [self.hash].into_iter().chain(self.text)
    }
}

impl InputList {
    /// Its name in the directory of a dataset, a run or an export.
    pub const FILE: &str = "inputs.jsonl";
    /// The size of the largest such file, which is enough for over ten million inputs.
    pub const MAX_BYTES: u64 = 2 << 30;

    /// The list of `entries`, as this release writes it.
    pub fn new(entries: Vec<InputEntry>) -> Self {
        let mut stored = Vec::new();
        for entry in &entries {
            // Writing to memory cannot fail for this type.
            _ = serde_json::to_writer(&mut stored, entry);
            stored.push(b'\n');
        }
        Self::with_bytes(entries, stored)
    }

    fn with_bytes(entries: Vec<InputEntry>, stored: Vec<u8>) -> Self {
        let summary = InputSummary {
            hash: hash_list(&stored),
            files: entries.len().try_into().unwrap_or(u32::MAX),
            bytes: entries.iter().map(|it| it.file.bytes).fold(0, u64::saturating_add),
            chats: entries.iter().filter_map(|it| it.columns.as_ref()).any(Columns::are_chats),
        };
        Self { summary, entries: Arc::new(entries), stored: Arc::new(stored) }
    }

    /// Reads the list of `recipe` from the directory of its dataset or its run.
    pub fn load(dir: &Path, recipe: &Recipe) -> Result<Self, DataError> {
        let mut lists = InputLists::default();
        let path = dir.join(Self::FILE);
        if !recipe.has_names() {
            lists = InputLists::from_bytes(read_bounded(&path, Self::MAX_BYTES)?);
        }
        lists.parse(recipe, &path)?.ok_or_else(|| lacks_list(&path))
    }

    /// Writes it into the directory of a dataset.
    pub fn save(&self, dir: &Path) -> Result<(), files::Error> {
        files::replace(&dir.join(Self::FILE), &self.stored)
    }

    /// The inputs.
    pub fn entries(&self) -> &[InputEntry] {
        &self.entries
    }

    /// What its recipe says about it.
    pub fn summary(&self) -> InputSummary {
        self.summary
    }

    /// The contents of its file. They end with a line break, and have no empty line.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.stored
    }

    /// Checks that no two `lists` of a mixture have the same input. Each has an order of its own,
    /// so with many copies and a chosen seed, a short run could read one record again and again.
    pub fn check_mixture<'a>(lists: impl IntoIterator<Item = &'a Self>) -> Result<(), DataError> {
        let mut owners = HashMap::new();
        for (index, list) in lists.into_iter().enumerate() {
            for (number, input) in (1..).zip(list.entries()) {
                let first = *owners.entry(input.file.hash).or_insert(index);
                if first != index {
                    let datasets = [first + 1, index + 1];
                    return Err(DataError::RepeatedInput { number, datasets });
                }
            }
        }
        Ok(())
    }
}

impl InputLists {
    /// Those in the contents of a file.
    pub fn from_bytes(stored: Vec<u8>) -> Self {
        let mut ranges = HashMap::new();
        let mut start = 0;
        while start < stored.len() && ranges.len() < MAX_LISTS {
            let gap = stored[start..].windows(2).position(|pair| pair == b"\n\n");
            let end = gap.map_or(stored.len(), |gap| start + gap + 1);
            if ranges.insert(hash_list(&stored[start..end]), start..end).is_some() {
                // No release writes a list twice.
                break;
            }
            start = end + 1;
        }
        Self { stored, ranges }
    }

    /// The contents of their file.
    pub fn bytes(&self) -> &[u8] {
        &self.stored
    }

    /// The bytes of the list of `recipe`, from here or from the recipe itself.
    fn find<'a>(&'a self, recipe: &'a Recipe) -> Option<&'a [u8]> {
        let stored = || Some(&self.stored[self.ranges.get(&recipe.inputs.hash)?.clone()]);
        recipe.own_list().map(InputList::bytes).or_else(stored)
    }

    /// Whether the list of `recipe` is at hand.
    pub fn has(&self, recipe: &Recipe) -> bool {
        self.find(recipe).is_some()
    }

    /// The list of `recipe`, unless it is missing. Errors name `path`.
    pub fn parse(&self, recipe: &Recipe, path: &Path) -> Result<Option<InputList>, DataError> {
        if let Some(list) = recipe.own_list() {
            return Ok(Some(list.clone()));
        }
        let Some(stored) = self.find(recipe) else { return Ok(None) };
        let fail = |reason: &str| DataError::Manifest {
            path: path.to_owned(),
            reason: abbreviate(reason, 1000),
        };
        let lines = stored.split_inclusive(|&byte| byte == b'\n');
        let entries = lines.map(serde_json::from_slice).collect::<Result<_, _>>();
        let entries = entries.map_err(|why| fail(&format!("not a list of inputs: {why}")))?;
        let list = InputList::with_bytes(entries, stored.to_vec());
        if list.summary != recipe.inputs || !stored.ends_with(b"\n") {
            return Err(fail("these are not the inputs that the recipe describes"));
        }
        Ok(Some(list))
    }

    /// Adds the list of `recipe` from `others`. Returns whether it is here now.
    pub fn copy_from(&mut self, others: &Self, recipe: &Recipe) -> bool {
        if self.ranges.contains_key(&recipe.inputs.hash) {
            return true;
        }
        let Some(list) = others.find(recipe).filter(|it| it.ends_with(b"\n")) else { return false };
        if !self.stored.is_empty() {
            self.stored.push(b'\n');
        }
        let start = self.stored.len();
        self.stored.extend_from_slice(list);
        self.ranges.insert(recipe.inputs.hash, start..self.stored.len());
        true
    }

    /// Adds the list of `recipe` from the directory of its dataset or its run.
    pub fn add_from(&mut self, dir: &Path, recipe: &Recipe) -> Result<(), DataError> {
        let path = dir.join(InputList::FILE);
        let read = || read_bounded(&path, InputList::MAX_BYTES).map(Self::from_bytes);
        if self.copy_from(&Self::default(), recipe) || self.copy_from(&read()?, recipe) {
            return Ok(());
        }
        Err(lacks_list(&path))
    }
}

fn hash_list(stored: &[u8]) -> Hash {
    Hash::digest(Domain::Preparation, stored)
}

fn lacks_list(path: &Path) -> DataError {
    let reason = "corrupt: its hash is not the one that the recipe names".to_owned();
    DataError::Manifest { path: path.to_owned(), reason }
}

/// Bounds the memory for a stranger's file.
const MAX_LISTS: usize = 1 << 20;
