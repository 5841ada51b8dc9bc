//! Recognizes a corpus's own train, validation and test splits by the names of its files.

use std::collections::HashSet;
use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::Input;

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

    /// Whether it is [`Self::Train`].
    pub fn is_train(&self) -> bool {
        *self == Self::Train
    }

    /// The split of the last keyword in the name of a file or directory. The keywords and their
    /// separators are those of the Hugging Face hub, plus FLORES's `devtest`.
    pub(super) fn from_name(name: &str) -> Option<Self> {
        let is_separator = |c: char| "-._ ".contains(c) || c.is_ascii_digit();
        name.to_lowercase().rsplit(is_separator).find_map(|word| match word {
            "train" | "training" => Some(Self::Train),
            "validation" | "valid" | "val" | "dev" => Some(Self::Validation),
            "test" | "testing" | "devtest" | "eval" | "evaluation" => Some(Self::Test),
            _ => None,
        })
    }
}

impl fmt::Display for NamedSplit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(["train", "validation", "test"][*self as usize])
    }
}

/// Sets the split of each input from the innermost part of its name that says validation or test,
/// and sorts the inputs by split.
pub fn assign_splits(inputs: &mut [Input]) {
    let dir_split = |dir: &Path| NamedSplit::from_name(&dir.file_name()?.to_string_lossy());
    let dirs = inputs.iter().filter_map(|input| input.path.parent());
    let train_dirs = dirs.filter(|dir| dir_split(dir) == Some(NamedSplit::Train));
    let split_roots: HashSet<_> = train_dirs.filter_map(Path::parent).map(Path::to_owned).collect();
    let shared = shared_dirs(inputs);
    for Input { path, name, split, .. } in inputs.iter_mut() {
        // After `data/*/*.parquet` a name lacks its directory. That counts next to a `train`.
        let is_split_dir = |dir: &&Path| dir.parent().is_some_and(|it| split_roots.contains(it));
        let named = name[shared..].rsplit('/').map(NamedSplit::from_name);
        let own_dir = path.parent().filter(is_split_dir).and_then(dir_split);
        *split = named.chain([own_dir]).flatten().find(|it| !it.is_train()).unwrap_or_default();
    }
    inputs.sort_by_key(|input| input.split);
}

/// The length of the directories that all names start with, which cannot tell splits apart.
fn shared_dirs(inputs: &[Input]) -> usize {
    let first = inputs.first().map_or("", |input| &input.name);
    let is_shared = |end: &usize| inputs.iter().all(|input| input.name.starts_with(&first[..*end]));
    first.rmatch_indices('/').map(|(at, _)| at + 1).find(is_shared).unwrap_or(0)
}
