//! Recognizes a corpus's own train, validation and test splits by the names of its files.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::path::{Path, absolute};

use serde::{Deserialize, Serialize};

use super::detect::FileEnding;
use super::{FileKind, Input};

/// One of the splits that a corpus comes with, in the order of a dataset's tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NamedSplit {
    /// Trained on.
    #[default]
    Train,
    /// Held out, and evaluated during training.
    Validation,
    /// Read only by `neuroshard eval`.
    Test,
}

impl NamedSplit {
    /// All splits, in order.
    pub const ALL: [Self; 3] = [Self::Train, Self::Validation, Self::Test];

    pub fn is_train(&self) -> bool {
        *self == Self::Train
    }

    /// The split of the last keyword in the name of a file.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::keywords(name).pop()
    }

    /// The split of a directory. One like `train_test_split` contains several.
    fn from_dir_name(name: &str) -> Option<Self> {
        let all = Self::keywords(name);
        all.first().copied().filter(|first| all.iter().all(|other| other == first))
    }

    /// The keywords and their separators are those of the Hugging Face hub, and a few more.
    fn keywords(name: &str) -> Vec<Self> {
        let is_separator = |c: char| "-._ ".contains(c) || c.is_ascii_digit();
        let keyword = |word: &str| match word
            .strip_suffix("set")
            .or(word.strip_suffix("data"))
            .unwrap_or(word)
        {
            "train" | "training" => Some(Self::Train),
            "validation" | "valid" | "val" | "dev" => Some(Self::Validation),
            "heldout" | "holdout" => Some(Self::Validation),
            "test" | "testing" | "devtest" | "eval" | "evaluation" => Some(Self::Test),
            _ => None,
        };
        name.to_lowercase().split(is_separator).filter_map(keyword).collect()
    }
}

impl fmt::Display for NamedSplit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(["train", "validation", "test"][*self as usize])
    }
}

/// Sets the split of each input from the innermost part of its name that says validation or test,
/// and sorts the inputs by split.
///
/// The tests of a program are not held-out data. So the name of a source file never counts, and in
/// a corpus of code, only these do: the paths that the user has typed, and the directories if all
/// code is in those of some split.
pub fn assign_splits(inputs: &mut [Input]) {
    let in_dirs = splits_of_dirs(inputs);
    let is_source = |it: &Input| it.kind == FileKind::Txt && FileEnding::new(&it.path).is_source();
    let is_code = is_code(inputs, is_source);
    let is_divided = inputs.iter().zip(&in_dirs).all(|(it, dirs)| !is_source(it) || dirs.is_some());
    let has_shared_dir = shared_dirs(inputs) > 0;
    for (input, in_dirs) in inputs.iter_mut().zip(in_dirs) {
        let file = input.name.rsplit('/').next().filter(|_| !is_source(input));
        let own = file.and_then(NamedSplit::from_name);
        let all = match input.name.split_once('/') {
            Some(_) if is_code && is_divided => [None, in_dirs],
            Some((typed, _)) if is_code => {
                [None, NamedSplit::from_dir_name(typed).filter(|_| !has_shared_dir)]
            }
            _ => [own, in_dirs],
        };
        input.split = all.into_iter().flatten().find(|it| !it.is_train()).unwrap_or_default();
    }
    inputs.sort_by_key(|input| input.split);
}

/// Whether source files have a quarter of the bytes. Documentation often outweighs the code.
fn is_code(inputs: &[Input], is_source: impl Fn(&Input) -> bool) -> bool {
    let bytes = |input: &Input| input.path.metadata().map_or(0, |it| it.len());
    let code: u64 = inputs.iter().filter(|it| is_source(it)).map(bytes).sum();
    code > 0 && 3 * code >= inputs.iter().filter(|it| !is_source(it)).map(bytes).sum()
}

/// The split that the directories of each input name, if any does.
fn splits_of_dirs(inputs: &[Input]) -> Vec<Option<NamedSplit>> {
    let dir_split = |dir: &Path| NamedSplit::from_dir_name(&dir.file_name()?.to_string_lossy());
    // Not the file itself, which may be a link into a cache.
    let own_dir = |input: &Input| absolute(&input.path).ok()?.parent()?.canonicalize().ok();
    let mut dirs = HashMap::new();
    for input in inputs {
        dirs.entry(input.path.parent()).or_insert_with(|| own_dir(input).unwrap_or_default());
    }
    let above = dirs.values().flat_map(|dir| dir.ancestors());
    let train_dirs = above.filter(|dir| dir_split(dir) == Some(NamedSplit::Train));
    let split_roots: HashSet<_> = train_dirs.filter_map(Path::parent).collect();
    let shared = shared_dirs(inputs);
    let split = |input: &Input| {
        let parents = input.name[shared..].rsplit('/').skip(1).map(NamedSplit::from_dir_name);
        // After `data/*/*.parquet` a name lacks its directories. They count next to a `train`.
        let is_split_dir = |dir: &&Path| dir.parent().is_some_and(|it| split_roots.contains(it));
        let above = dirs[&input.path.parent()].ancestors().filter(is_split_dir).map(dir_split);
        parents.chain(above).flatten().min_by_key(NamedSplit::is_train)
    };
    inputs.iter().map(split).collect()
}

/// The length of the directories that all names start with, which cannot tell splits apart.
fn shared_dirs(inputs: &[Input]) -> usize {
    let first = inputs.first().map_or("", |input| &input.name);
    let is_shared = |end: &usize| inputs.iter().all(|input| input.name.starts_with(&first[..*end]));
    first.rmatch_indices('/').map(|(at, _)| at + 1).find(is_shared).unwrap_or(0)
}
