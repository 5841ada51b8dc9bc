//! What a manifest says about a run, from one of its checkpoints.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use neuroshard_base::bounded_toml;
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::metrics::RunDir;
use neuroshard_data::{self as data, DatasetIdentity, InputLists, mixture_hash};
use serde::{Deserialize, Serialize};

use super::{FederationOrigin, ModelOrigin, TrainingTexts};
use crate::checkpoint::{self, Attachment, SavedCheckpoint, StateRoots};
use crate::train::{
    Disclosure, Error, Parent, PrivacyConfig, PrivacyStatement, SegmentReceiptHead,
    SegmentReceiptLog, is_part_of_job, is_retired,
};

/// Everything that is needed to train a model again, besides its data and its parent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunOrigin {
    /// The settings that affect results, each with its value in TOML.
    pub settings: BTreeMap<String, String>,
    /// The weight of each dataset.
    pub dataset_weights: Vec<u32>,
    /// One for each weight, or none if a recipe was missing at the time of the export.
    pub datasets: Vec<DatasetIdentity>,
    /// The [`public_name`] of the parent model. The log has the hash of its state.
    pub parent: Option<String>,
    /// The step that was exported.
    pub step: u64,
    /// The state after that step.
    pub state: StateRoots,
    /// The receipts up to that step.
    pub log: SegmentReceiptLog,
    /// The sizes that the model has outgrown in this run, from its random weights on. The settings
    /// and the log above begin where the last of them ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grown_from: Vec<SmallerModel>,
}

/// The part of a run before a growth. Its fields are those of a [`RunOrigin`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SmallerModel {
    pub settings: BTreeMap<String, String>,
    /// The step after which the model grew.
    pub step: u64,
    pub state: StateRoots,
    pub log: SegmentReceiptLog,
}

impl ModelOrigin {
    /// The origin of a run's checkpoint. `moved_data` is where its datasets are now, if that may
    /// differ from its settings.
    ///
    /// # Errors
    /// If the checkpoint is damaged.
    pub fn from_checkpoint(
        saved: &SavedCheckpoint,
        moved_data: Option<&data::Config>,
    ) -> Result<Self, Error> {
        let manifest = saved.manifest();
        let malformed =
            |why: String| checkpoint::Error::Malformed { path: saved.path().into(), why };
        // A run from a federation's model inherits this file, but has a parent.
        if let Some(json) = saved.attachment(FederationOrigin::FILE)?
            && manifest.progress.step == 0
            && Parent::from_settings(&manifest.plan).is_none()
        {
            let origin = serde_json::from_slice(&json).map_err(|it| malformed(it.to_string()))?;
            return Ok(Self::Federation(origin));
        }
        let config = read_sections(&manifest.config).map_err(|it| malformed(it.to_string()))?;
        let parent = config.get("run").and_then(|run| public_name(run.get("parent")?.as_str()?));
        let Some(data) = public_data(saved, moved_data)? else {
            return Ok(Self::Private { parent });
        };
        let datasets = find_datasets(saved, &data)?.into_iter().map(|(it, _)| it.without_names());
        let mut datasets = Vec::from_iter(datasets);
        if datasets.iter().any(|it| !it.recipe.is_complete()) {
            datasets.clear();
        }
        let mut run = RunOrigin {
            settings: BTreeMap::new(),
            dataset_weights: dataset_weights(&data),
            datasets,
            parent,
            step: manifest.progress.step,
            state: saved.state_roots(),
            log: read_log(saved)?,
            grown_from: SmallerModel::read_all(saved)?,
        };
        run.limit_logs();
        for (section, table) in &config {
            for (key, value) in table {
                let key = format!("{section}.{key}");
                if run.is_recorded(&key) {
                    run.settings.insert(key, value.to_string());
                }
            }
        }
        Ok(Self::Run(Box::new(run)))
    }
}

impl SmallerModel {
    /// The attachment in which a checkpoint has them all.
    pub(crate) const FILE: &str = "neuroshard-sizes.json";

    /// That attachment, for the checkpoint that grows from `saved`.
    pub(crate) fn record(saved: &SavedCheckpoint) -> Result<Attachment, Error> {
        let ModelOrigin::Run(run) = ModelOrigin::from_checkpoint(saved, None)? else {
            let what = "it does not belong to a run with receipts".into();
            return Err(checkpoint::Error::Mismatch { path: saved.path().into(), what }.into());
        };
        let RunOrigin { settings, step, state, log, mut grown_from, .. } = *run;
        grown_from.push(Self { settings, step, state, log });
        let bytes = serde_json::to_vec(&grown_from).unwrap_or_default();
        Ok(Attachment { name: Self::FILE.into(), bytes })
    }

    fn read_all(saved: &SavedCheckpoint) -> Result<Vec<Self>, Error> {
        let Some(json) = saved.attachment(Self::FILE)? else { return Ok(Vec::new()) };
        let path = saved.path().join(Self::FILE);
        let all = serde_json::from_slice(&json);
        Ok(all.map_err(|it| checkpoint::Error::Malformed { path, why: it.to_string() })?)
    }
}

impl RunOrigin {
    /// The state that the run began with, unless its weights were random.
    pub fn parent_state(&self) -> Option<Parent> {
        let first = self.grown_from.first().map_or(&self.log, |smallest| &smallest.log);
        Parent::from_settings(&first.head.plan)
    }

    /// Each size of the model as a run of its own, whose parent is the size before it.
    pub fn sizes(&self) -> impl Iterator<Item = Self> {
        let Self { settings, step, state, log, .. } = self;
        let last = SmallerModel {
            settings: settings.clone(),
            step: *step,
            state: *state,
            log: log.clone(),
        };
        self.grown_from.iter().cloned().chain([last]).map(|size| Self {
            settings: size.settings,
            dataset_weights: self.dataset_weights.clone(),
            datasets: self.datasets.clone(),
            parent: self.parent.clone(),
            step: size.step,
            state: size.state,
            log: size.log,
            grown_from: Vec::new(),
        })
    }

    /// The steps that were done before this run.
    pub fn first_step(&self) -> u64 {
        self.parent_state().map_or(0, |parent| parent.step)
    }

    /// The value of `key` in the plan, which the log commits to.
    pub fn planned(&self, key: &str) -> &str {
        self.log.head.plan.get(key).map_or("", String::as_str)
    }

    /// The first way in which it contradicts itself, or oversteps what a manifest may set.
    pub(super) fn find_problem(&self) -> Option<String> {
        if self.grown_from.len() > MAX_GROWTHS {
            return Some("it has too many sizes".to_owned());
        }
        let is_kept = |(key, _): &(&String, &String)| {
            !key.starts_with("parent.") && !CHANGED_BY_GROWTH.contains(&key.as_str())
        };
        let kept = || self.log.head.plan.iter().filter(is_kept);
        let mut grown_at = None;
        for size in self.sizes() {
            let start = size.parent_state().map(|parent| parent.step);
            if !self.grown_from.is_empty() && start != grown_at {
                return Some("its sizes do not follow each other from random weights".to_owned());
            } else if !size.log.head.plan.iter().filter(is_kept).eq(kept()) {
                return Some("its sizes differ in more than shape and learning rate".to_owned());
            } else if let Some(problem) = size.find_problem_of_size() {
                return Some(problem);
            }
            grown_at = Some(size.step);
        }
        None
    }

    fn find_problem_of_size(&self) -> Option<String> {
        let last = self.log.before(self.log.segments.len()).0;
        let planned = self.planned("train.steps").parse().unwrap_or(0);
        let is_long = |value: &String| value.len() > MAX_VALUE_BYTES || value.contains('\n');
        if let Some((line, why)) = self.log.find_break() {
            Some(format!("line {line} of the log: {why}"))
        } else if let Some(key) = self.settings.keys().find(|key| !self.is_recorded(key)) {
            Some(format!("a manifest may not set {key}"))
        } else if self.settings.len().max(self.dataset_weights.len()) > MAX_ENTRIES
            || self.settings.values().any(is_long)
        {
            Some("the settings are too long".to_owned())
        } else if ![self.first_step(), self.log.head.step, last, self.step, planned].is_sorted() {
            Some(format!("step {} does not fit the log", self.step))
        } else if !self.datasets.is_empty()
            && !have_hash(&self.datasets, &self.dataset_weights, self.planned("data"))
        {
            Some("the datasets are not those of the log".to_owned())
        } else if self.parent.is_some() && self.parent_state().is_none() {
            Some("it names a parent, but the log has none".to_owned())
        } else {
            None
        }
    }

    /// Leaves out the receipts of smaller sizes that the manifest has no room for. An audit then
    /// notices a difference only at the end of such a size.
    fn limit_logs(&mut self) {
        let mut room = MAX_SEGMENTS.saturating_sub(self.log.segments.len());
        for SmallerModel { log, .. } in &mut self.grown_from {
            log.segments.truncate(room);
            room -= log.segments.len();
        }
    }

    /// Whether the setting `key` affects the results of this run, and is not a path.
    fn is_recorded(&self, key: &str) -> bool {
        let Some((section, name)) = key.split_once('.') else { return false };
        match section {
            _ if !name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_') => false,
            "train" if name == "micro_batch_sequences" => self.log.head.plan.contains_key(key),
            "run" | "model" | "numerics" | "parallel" | "train" | "optim" => is_part_of_job(key),
            _ => false,
        }
    }
}

/// Whether the mixture of `datasets` with these `weights` has the `planned` hash.
fn have_hash(datasets: &[DatasetIdentity], weights: &[u32], planned: &str) -> bool {
    let hash = match datasets {
        [only] => only.hash,
        all => mixture_hash(all.iter().map(|it| it.hash).zip(weights.iter().copied())),
    };
    datasets.len() == weights.len() && hash.to_string() == planned
}

fn dataset_weights(data: &data::Config) -> Vec<u32> {
    data.dir.iter().map(|_| 1).chain(data.mixture.iter().map(|it| it.weight)).collect()
}

/// Where the datasets of the run of `saved` are. `None` if it is private.
fn public_data(
    saved: &SavedCheckpoint,
    moved_data: Option<&data::Config>,
) -> Result<Option<data::Config>, Error> {
    let malformed = |why: toml::de::Error| checkpoint::Error::Malformed {
        path: saved.path().into(),
        why: why.to_string(),
    };
    let config = read_sections(&saved.manifest().config).map_err(malformed)?;
    // The first checkpoint of a private run has no statement yet, and a conversion has only that.
    let privacy: PrivacyConfig =
        config.get("privacy").cloned().unwrap_or_default().try_into().map_err(malformed)?;
    if PrivacyStatement::is_in(saved.manifest())
        || !privacy.may_depend_on_text(Disclosure::Provenance)
    {
        return Ok(None);
    }
    let own = config.get("data").cloned().unwrap_or_default().try_into().map_err(malformed)?;
    Ok(Some(moved_data.cloned().unwrap_or(own)))
}

/// The datasets of the run of `saved`, each with the directory that has its list of inputs. They
/// are those of `data`, or else those that the run remembers. Empty if neither fits its plan.
fn find_datasets(
    saved: &SavedCheckpoint,
    data: &data::Config,
) -> Result<Vec<(DatasetIdentity, PathBuf)>, Error> {
    let planned = saved.manifest().plan.get("data").map_or("", String::as_str);
    let weights = dataset_weights(data);
    let loaded = data.dirs().map(load_dataset).collect::<Result<Vec<_>, _>>()?;
    let loaded = Vec::from_iter(loaded.iter().flatten().map(DatasetIdentity::new));
    if have_hash(&loaded, &weights, planned) {
        return Ok(loaded.into_iter().zip(data.dirs().map(Path::to_owned)).collect());
    }
    let Some(run) = run_of(saved) else { return Ok(Vec::new()) };
    let mut remembered = match DatasetIdentity::load_all(run.path()) {
        Err(data::DataError::Version { path, versions }) => {
            return Err(checkpoint::Error::Version { path, versions }.into());
        }
        loaded => loaded.unwrap_or_default(),
    };
    // An older release has stored only the recipe.
    if let ([only @ DatasetIdentity { root: None, .. }], Ok(hash)) =
        (&mut remembered[..], planned.parse())
    {
        only.hash = hash;
    }
    if !have_hash(&remembered, &weights, planned) {
        remembered.clear();
    }
    Ok(remembered.into_iter().map(|it| (it, run.path().to_owned())).collect())
}

/// The datasets that the run of `saved` has read without noise.
pub(super) fn own_texts(
    saved: &SavedCheckpoint,
    moved_data: Option<&data::Config>,
) -> Result<TrainingTexts, Error> {
    let mut texts = TrainingTexts::default();
    let Some(data) = public_data(saved, moved_data)? else { return Ok(texts) };
    let found = find_datasets(saved, &data)?;
    let manifest = saved.manifest();
    if found.is_empty() && data.first_dir().is_some() && manifest.progress.step > 0 {
        texts.unknown = manifest.plan.get("data").iter().flat_map(|it| it.parse()).collect();
    }
    for (dataset, dir) in found {
        let mut lists = InputLists::default();
        if let Err(error) = lists.add_from(&dir, &dataset.recipe)
            && run_of(saved).is_none_or(|run| lists.add_from(run.path(), &dataset.recipe).is_err())
        {
            tracing::warn!("the inputs of a dataset are unknown: {}", error.diagnose().summary());
        }
        texts.add(dataset, &lists);
    }
    Ok(texts)
}

/// `origin`, if it names a model for everybody and for good: `OWNER/MODEL@COMMIT`, or two of those
/// as `BASE+ADAPTER`. Any other origin is a path on the author's machine.
pub fn public_name(origin: &str) -> Option<String> {
    let is_word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
            && word.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    let is_pinned = |name: &str| {
        let (repository, commit) = name.split_once('@').unwrap_or_default();
        repository.split_once('/').is_some_and(|(owner, model)| is_word(owner) && is_word(model))
            && commit.len() == 40
            && commit.bytes().all(|it| it.is_ascii_hexdigit())
    };
    origin.splitn(2, '+').all(is_pinned).then(|| origin.to_owned())
}

/// The tables of a stored config file, without their retired keys.
fn read_sections(text: &str) -> Result<BTreeMap<String, toml::Table>, toml::de::Error> {
    let mut sections = BTreeMap::new();
    for (section, value) in bounded_toml::from_str::<toml::Table>(text)? {
        if let toml::Value::Table(mut table) = value {
            table.retain(|key, _| !is_retired(&format!("{section}.{key}")));
            sections.insert(section, table);
        }
    }
    Ok(sections)
}

/// The weights do not depend on it, so it may be gone or damaged. One of another release has a
/// recipe, which must not be lost.
fn load_dataset(dir: &Path) -> Result<Option<data::Manifest>, checkpoint::Error> {
    match data::Manifest::load(dir) {
        Err(data::DataError::Version { path, versions }) => {
            Err(checkpoint::Error::Version { path, versions })
        }
        loaded => Ok(loaded.ok()),
    }
}

fn run_of(saved: &SavedCheckpoint) -> Option<RunDir> {
    // A running run may have removed the checkpoint by now.
    let checkpoint = saved.path().canonicalize().unwrap_or_else(|_| saved.path().to_owned());
    checkpoint.ancestors().nth(2).map(RunDir::new)
}

/// The receipts that lead to `saved`. Without them, a log begins and ends with its state: an audit
/// then proves as much, but notices a difference only at the end.
fn read_log(saved: &SavedCheckpoint) -> Result<SegmentReceiptLog, Error> {
    let manifest = saved.manifest();
    let step = manifest.progress.step;
    let state = saved.state_roots();
    let path = run_of(saved).map(|run| run.receipts());
    if let Some(path) = path.filter(|path| path.is_file()) {
        let leads_here = |log: &SegmentReceiptLog| {
            let last = log.before(log.segments.len());
            log.head.plan_hash == manifest.plan_hash && (last.0 < step || last == (step, state))
        };
        let why = match SegmentReceiptLog::read_until(&path, step) {
            Ok(log) if log.segments.len() > MAX_SEGMENTS => "there are too many".to_owned(),
            Ok(log) if leads_here(&log) => return Ok(log),
            Ok(_) => format!("{} does not lead to this checkpoint", path.display()),
            Err(error @ Error::Version { .. }) => return Err(error),
            Err(error) => error.to_string(),
        };
        tracing::warn!("the manifest leaves out the receipts: {why}");
    }
    let head = SegmentReceiptHead::new(&manifest.plan, step, state);
    Ok(SegmentReceiptLog { head, segments: Vec::new() })
}

/// A receipt takes about 650 bytes of a manifest's 64 MiB.
const MAX_SEGMENTS: usize = 80_000;
/// The settings in which the sizes of one run may differ.
const CHANGED_BY_GROWTH: [&str; 8] = [
    "model.width",
    "model.layers",
    "model.heads",
    "model.kv_heads",
    "model.ffn",
    "model.norm_eps",
    "optim.lr",
    "optim.min_lr",
];
const MAX_GROWTHS: usize = 200;
const MAX_ENTRIES: usize = 10_000;
const MAX_VALUE_BYTES: usize = 100_000;
