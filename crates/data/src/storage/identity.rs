//! What a run and an export remember of a dataset, which may be deleted.

use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::error_chain::abbreviate;
use neuroshard_base::files;
use neuroshard_base::format::{self, Fields, Format};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::manifest::MAX_FILE_BYTES;
use super::shard::read_bounded;
use crate::{Corpus, DataError, InputList, InputLists, Manifest, Recipe, SplitRule};

/// A prepared dataset, and how to prepare it again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DatasetIdentity {
    /// Covers the tokens, and everything else that affects training.
    pub hash: Hash,
    /// Also covers the recipe. `None` if it is unknown, or would reveal the names of files.
    pub root: Option<Hash>,
    /// Which tokens are held out. `None` if an older release has not recorded that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<SplitRule>,
    /// The options of its preparation, and the hash of its list of inputs.
    pub recipe: Recipe,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RunRecord {
    datasets: Vec<DatasetIdentity>,
}

impl DatasetIdentity {
    /// That of the dataset with this `manifest`.
    pub fn new(manifest: &Manifest) -> Self {
        Self {
            hash: manifest.dataset_hash(),
            root: Some(manifest.root),
            split: Some(manifest.split),
            recipe: manifest.recipe.clone(),
        }
    }

    /// What may be published of it.
    #[must_use]
    pub fn without_names(self) -> Self {
        let root = self.root.filter(|_| !self.recipe.has_names());
        Self { root, recipe: self.recipe.without_names(), ..self }
    }

    /// Reads those of a `run`, in the order of its mixture. The hash is zero if an older release
    /// wrote the file, which it did only for a single dataset.
    pub fn load_all(run: &Path) -> Result<Vec<Self>, DataError> {
        let path = run.join(Recipe::FILE);
        match FORMAT.parse(&read_bounded(&path, MAX_FILE_BYTES)?) {
            Ok(RunRecord { datasets }) => Ok(datasets),
            Err(format::Error::Version(versions)) => Err(DataError::Version { path, versions }),
            Err(format::Error::Damaged(why)) => {
                let reason = format!("not a recipe: {}", abbreviate(&why.to_string(), 1000));
                Err(DataError::Input { path, reason })
            }
        }
    }

    /// Writes those of `corpora` into the directory of their `run`, with their lists of inputs.
    pub fn save_all(corpora: &[&Corpus], run: &Path) -> Result<(), DataError> {
        let mut lists = InputLists::default();
        for corpus in corpora.iter().filter(|it| !it.manifest().recipe.has_names()) {
            lists.add_from(corpus.dir(), &corpus.manifest().recipe)?;
        }
        let path = run.join(InputList::FILE);
        let stored = read_bounded(&path, InputList::MAX_BYTES).ok();
        if !lists.bytes().is_empty() && stored.as_deref() != Some(lists.bytes()) {
            if stored.is_some() {
                files::set_aside(&path)?;
            }
            files::replace(&path, lists.bytes())?;
        }
        let datasets = corpora.iter().map(|it| Self::new(it.manifest())).collect();
        let Ok(text) = FORMAT.to_text(&RunRecord { datasets }) else {
            unreachable!("a recipe is plain JSON")
        };
        Ok(files::replace(&run.join(Recipe::FILE), text.as_bytes())?)
    }
}

impl Recipe {
    /// The name of the file in a run's directory that has those of its datasets.
    pub const FILE: &str = "recipe.json";

    /// Reads that of a `run` on a single dataset.
    pub fn load(run: &Path) -> Result<Self, DataError> {
        match &DatasetIdentity::load_all(run)?[..] {
            [only] => Ok(only.recipe.clone()),
            _ => {
                let reason = "not the recipe of one dataset".to_owned();
                Err(DataError::Input { path: run.join(Self::FILE), reason })
            }
        }
    }
}

/// Version 1 is one recipe, and nothing else.
fn list_datasets(recipe: Fields) -> Result<Fields, Diagnostic> {
    let mut only = json!({ "hash": Hash([0; 32]) });
    only["recipe"] = recipe.into();
    Ok(Fields::from_iter([("datasets".to_owned(), vec![only].into())]))
}

const FORMAT: Format = Format::json(1, &[list_datasets]);
