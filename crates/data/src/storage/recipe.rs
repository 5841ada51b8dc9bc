//! The recipe of a dataset: everything that determines its root.

use std::collections::HashMap;
use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::error_chain::abbreviate;
use neuroshard_base::files;
use neuroshard_base::format::{self, Format};
use serde::{Deserialize, Serialize};

use super::identity::hash_recipe;
use super::manifest::MAX_FILE_BYTES;
use super::shard::read_bounded;
use crate::{Columns, DataError, NamedSplit, Options};

/// The hash of every input of a preparation, and every option.
///
/// With the same files, [`Preparation::from_recipe`](crate::Preparation::from_recipe) gives the
/// same root on any machine. So it holds nothing about the machine: no path, time or thread count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Recipe {
    /// The options, without their paths. Those that follow from a tokenizer's files are filled in.
    pub options: Options,
    /// The hash of the given tokenizer, with the special tokens that its template has added. `None`
    /// if it is trained on the inputs.
    pub tokenizer: Option<Hash>,
    /// The hash of the given tokenizer's chat template and of its variables, if it has one.
    pub template: Option<Hash>,
    /// The inputs, in the order of the tokens.
    pub inputs: Vec<InputEntry>,
}

/// An input of a recipe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InputEntry {
    /// The file's name. For a file in a directory: the directory's name and the path within it.
    pub name: String,
    /// Its contents.
    pub file: InputFile,
    /// What is read from its records. `None` for text and token files.
    pub columns: Option<Columns>,
    /// The split that its name assigns it to.
    pub split: NamedSplit,
    /// The licence of the text, as stated by the dataset's creator; may be empty.
    pub licence: String,
    /// The source of the text, as stated by the dataset's creator; may be empty.
    pub source: String,
}

/// What identifies an input under any name.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InputFile {
    /// `txt`, `jsonl`, `csv`, `parquet` or a token format, with `+gz` or `+zst` if compressed.
    pub format: String,
    /// Bytes of the file.
    pub bytes: u64,
    /// Hash of the file's bytes, domain `InputText`.
    pub hash: Hash,
    /// The same for the index of Megatron's tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<Hash>,
}

impl Recipe {
    /// The name of the copy in a run's directory, which outlives the dataset.
    pub const FILE: &str = "recipe.json";

    /// Identifies the preparation: `docs/internals/datasets.md`, section 4.
    pub fn hash(&self) -> Hash {
        hash_recipe(self)
    }

    /// Whether the inputs are chats.
    pub fn has_chats(&self) -> bool {
        self.inputs.iter().filter_map(|input| input.columns.as_ref()).any(Columns::are_chats)
    }

    /// Checks that no two `recipes` of a mixture have the same input. Each has an order of its own,
    /// so with many copies and a chosen seed, a short run could read one record again and again.
    pub fn check_mixture<'a>(recipes: impl IntoIterator<Item = &'a Self>) -> Result<(), DataError> {
        let mut owners = HashMap::new();
        for (index, recipe) in recipes.into_iter().enumerate() {
            for input in &recipe.inputs {
                let first = *owners.entry(input.file.hash).or_insert(index);
                if first != index {
                    let name = abbreviate(&input.name, 200);
                    return Err(DataError::RepeatedInput {
                        name,
                        datasets: [first + 1, index + 1],
                    });
                }
            }
        }
        Ok(())
    }

    /// Reads the copy in the directory of a `run`.
    pub fn load(run: &Path) -> Result<Self, DataError> {
        let path = run.join(Self::FILE);
        FORMAT.parse(&read_bounded(&path, MAX_FILE_BYTES)?).map_err(|error| match error {
            format::Error::Version(versions) => DataError::Version { path, versions },
            format::Error::Damaged(why) => {
                let reason = format!("not a recipe: {}", abbreviate(&why.to_string(), 1000));
                DataError::Input { path, reason }
            }
        })
    }

    /// Writes a copy into the directory of a `run`.
    pub fn save(&self, run: &Path) -> Result<(), files::Error> {
        let Ok(text) = FORMAT.to_text(self) else { unreachable!("a recipe is plain JSON") };
        files::replace(&run.join(Self::FILE), text.as_bytes())
    }
}

/// Of the copy in a run's directory.
const FORMAT: Format = Format::json(1, &[]);
