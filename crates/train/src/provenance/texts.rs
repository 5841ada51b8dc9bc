//! The datasets that a model and its ancestors have read without noise.
//!
//! A run's directory has its own, and its checkpoints have those of its ancestors. An export has
//! all. So a child can tell which of its files the weights have seen, in whatever form it got them.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_data::{self as data, DatasetIdentity, InputEntry, InputList, InputLists};
use neuroshard_formats::checkpoint::{Attachment, SavedCheckpoint};
use serde::{Deserialize, Serialize};

use super::run_origin::own_texts;
use super::{ExportLocation, ModelOrigin};
use crate::Error;

/// Datasets without the names of their files or corpora, and their lists unless those are lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrainingTexts {
    pub(super) datasets: Vec<DatasetIdentity>,
    /// The hashes of datasets and mixtures whose recipes are lost too.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) unknown: BTreeSet<Hash>,
    #[serde(skip)]
    pub(super) lists: InputLists,
}

/// An earlier dataset that has some of the files of a new one.
#[derive(Debug)]
pub struct SharedText<'a> {
    pub dataset: &'a DatasetIdentity,
    /// Each such file as the earlier dataset has it, and as the new one does.
    pub inputs: Vec<(InputEntry, InputEntry)>,
}

impl TrainingTexts {
    const FILE: &str = "neuroshard-texts.json";

    /// Those of the ancestors of `saved`, and those of its own run unless that is private.
    ///
    /// # Errors
    /// If an attachment is damaged, or a dataset is from a newer release.
    pub fn from_checkpoint(saved: &SavedCheckpoint) -> Result<Self, Error> {
        Self::with_moved_data(saved, None)
    }

    /// The same, if the run's datasets may have been moved to `moved_data`.
    ///
    /// # Errors
    /// As [`Self::from_checkpoint`].
    pub fn with_moved_data(
        saved: &SavedCheckpoint,
        moved_data: Option<&data::Config>,
    ) -> Result<Self, Error> {
        let mut texts: Self = saved.json_attachment(Self::FILE)?.unwrap_or_default();
        let mut bytes = Vec::new();
        for part in 0.. {
            let Some(more) = saved.attachment(&part_name(part))? else { break };
            bytes.extend(more);
        }
        texts.lists = InputLists::from_bytes(bytes);
        texts.extend(&own_texts(saved, moved_data)?);
        Ok(texts)
    }

    /// Those in the files of a federation's model.
    ///
    /// # Errors
    /// If they are damaged, or from a newer release.
    pub fn from_attachments(files: &[Attachment]) -> Result<Self, Error> {
        let find = |name: &str| files.iter().find(|file| file.name == name);
        let texts: Option<Self> = find(Self::FILE).map(Attachment::parse_json).transpose()?;
        let parts = (0..).map_while(|part| Some(&find(&part_name(part))?.bytes[..]));
        let lists = InputLists::from_bytes(Vec::from_iter(parts).concat());
        Ok(Self { lists, ..texts.unwrap_or_default() })
    }

    /// Those that the export in the directory `dir` states. [`Lineage`](super::Lineage) reports a
    /// manifest that cannot be read, and a model is usable without its lists.
    pub fn from_export(dir: &Path) -> Self {
        let location = ExportLocation::new(dir);
        let Ok(manifest) = location.read_manifest() else { return Self::default() };
        let lists = location.read_input_lists(&manifest).unwrap_or_default();
        if manifest.input_lists.is_some_and(|it| it.size_bytes != lists.bytes().len() as u64) {
            let file = InputList::FILE;
            tracing::warn!("the model's {file} is missing or damaged, so its text is unknown");
        }
        let own = match &manifest.origin {
            ModelOrigin::Run(run) => &run.datasets[..],
            _ => &[],
        };
        let mut texts = Self { unknown: manifest.unknown_datasets.clone(), ..Self::default() };
        for dataset in manifest.earlier_datasets.iter().chain(own) {
            texts.add(dataset.clone(), &lists);
        }
        if let ModelOrigin::Run(run) = &manifest.origin
            && own.is_empty()
            && run.step > run.first_step()
        {
            texts.unknown.extend(run.planned("data").parse::<Hash>());
        }
        texts
    }

    /// Adds a `dataset`, unless it has that. `lists` may have its inputs.
    pub fn add(&mut self, dataset: DatasetIdentity, lists: &InputLists) {
        self.lists.copy_from(lists, &dataset.recipe);
        let recipe = dataset.recipe.anonymous();
        let dataset = DatasetIdentity { recipe, ..dataset.without_names() };
        if !self.datasets.iter().any(|it| is_same(it, &dataset)) {
            self.datasets.push(dataset);
        }
    }

    /// Adds those of `other`.
    pub fn extend(&mut self, other: &Self) {
        for dataset in &other.datasets {
            self.add(dataset.clone(), &other.lists);
        }
        self.unknown.extend(&other.unknown);
    }

    /// Takes what has been lost from the dataset in `dir`, if that has the same files or tokens.
    pub fn restore_from(&mut self, dir: &Path, manifest: &data::Manifest) {
        if self.unknown.contains(&manifest.dataset_hash()) {
            self.add(DatasetIdentity::new(manifest), &InputLists::default());
        }
        if self.datasets.iter().any(|it| it.recipe.inputs == manifest.recipe.inputs) {
            // The list then stays lost.
            _ = self.lists.add_from(dir, &manifest.recipe);
        }
    }

    /// Whether it lists every file that has been read. If not, any text may be among them.
    pub fn is_complete(&self) -> bool {
        let is_found = |hash: &Hash| self.datasets.iter().any(|it| it.hash == *hash);
        self.unknown.iter().all(is_found)
            && self.datasets.iter().all(|it| self.lists.has(&it.recipe))
    }

    /// The hashes of all its datasets and mixtures.
    pub fn hashes(&self) -> BTreeSet<Hash> {
        self.datasets.iter().map(|it| it.hash).chain(self.unknown.iter().copied()).collect()
    }

    /// Forgets the dataset with this `hash`.
    pub fn remove(&mut self, hash: Hash) {
        self.datasets.retain(|dataset| dataset.hash != hash);
        self.unknown.remove(&hash);
    }

    /// Oldest first.
    pub fn datasets(&self) -> &[DatasetIdentity] {
        &self.datasets
    }

    /// The inputs of one of its datasets, unless their list is lost.
    ///
    /// # Errors
    /// If that list is malformed.
    pub fn inputs_of(&self, dataset: &DatasetIdentity) -> Result<Option<InputList>, Error> {
        Ok(self.lists.parse(&dataset.recipe, InputList::FILE.as_ref())?)
    }

    /// The datasets that are known to have a file of `list`: see [`Self::is_complete`].
    ///
    /// # Errors
    /// If a list is malformed.
    pub fn sharing_inputs(&self, list: &InputList) -> Result<Vec<SharedText<'_>>, Error> {
        let mut ours = HashMap::new();
        for entry in list.entries() {
            ours.extend(entry.file.hashes().map(|hash| (hash, entry)));
        }
        let mut shared = Vec::new();
        for dataset in &self.datasets {
            let theirs = self.inputs_of(dataset)?;
            let find = |it: &InputEntry| it.file.hashes().find_map(|hash| ours.get(&hash).copied());
            let pair = |it: &InputEntry| Some((it.clone(), find(it)?.clone()));
            let inputs =
                Vec::from_iter(theirs.iter().flat_map(InputList::entries).filter_map(pair));
            if !inputs.is_empty() {
                shared.push(SharedText { dataset, inputs });
            }
        }
        Ok(shared)
    }

    /// Whether the attachment `name` is one in which they are stored.
    pub fn is_stored_in(name: &str) -> bool {
        name == Self::FILE || name.starts_with(PART_PREFIX)
    }

    /// Stores them among the attachments of a checkpoint.
    pub fn attach(&self, files: &mut Vec<Attachment>) {
        files.retain(|file| !Self::is_stored_in(&file.name));
        if self.datasets.is_empty() && self.unknown.is_empty() {
            return;
        }
        let bytes = serde_json::to_vec(self).unwrap_or_default();
        files.push(Attachment { name: Self::FILE.into(), bytes });
        for (part, bytes) in self.lists.bytes().chunks(MAX_PART_BYTES).enumerate() {
            files.push(Attachment { name: part_name(part), bytes: bytes.to_vec() });
        }
    }
}

/// Whether two datasets have the same tokens from the same files.
pub(super) fn is_same(first: &DatasetIdentity, second: &DatasetIdentity) -> bool {
    first.hash == second.hash && first.recipe.inputs == second.recipe.inputs
}

fn part_name(part: usize) -> String {
    format!("{PART_PREFIX}{part}.txt")
}

const PART_PREFIX: &str = "neuroshard-inputs-";
/// The most that a federation accepts in one of a model's files.
const MAX_PART_BYTES: usize = 64 << 20;
