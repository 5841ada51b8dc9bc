//! What a manifest says about a run, from one of its checkpoints.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use neuroshard_base::bounded_toml;
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::metrics::RunDir;
use neuroshard_data::{self as data, DatasetIdentity, InputLists, mixture_hash};
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{SavedCheckpoint, StateRoots};
use serde::{Deserialize, Serialize};

use super::manifest::version_3::stages_from_sizes;
use super::stages::{MAX_STAGES, limit_receipts, without_corpus_name};
use super::{FederationOrigin, ModelOrigin, Stage, StageRecord, TrainingTexts};
use crate::{
    Disclosure, Error, Parent, PrivacyConfig, PrivacyStatement, SegmentReceiptHead,
    SegmentReceiptLog, is_part_of_job, is_retired,
};

/// Everything that is needed to train a model again, besides its data and its parent. The settings,
/// the datasets and the log are those of its last stage.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunOrigin {
    /// The settings that affect results, each with its value in TOML.
    pub settings: BTreeMap<String, String>,
    /// The weight of each dataset.
    pub dataset_weights: Vec<u32>,
    /// One for each weight, or none if a recipe was missing at the time of the export.
    pub datasets: Vec<DatasetIdentity>,
    /// The [`public_name`] of the model that its first stage began with. The log of that stage has
    /// the hash of its state.
    pub parent: Option<String>,
    /// If that model was a federation's, the rounds that it had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent_rounds: Option<u64>,
    /// The step that was exported.
    pub step: u64,
    /// The state after that step.
    pub state: StateRoots,
    /// The receipts up to that step.
    pub log: SegmentReceiptLog,
    /// The stages before the last, oldest first. Each begins where the one before it ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_stages: Vec<Stage>,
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
        let origin = config.get("run").and_then(|run| run.get("parent")?.as_str());
        let parent = origin.and_then(public_name);
        let Some(data) = public_data(saved, moved_data)? else {
            return Ok(Self::Private { parent });
        };
        let is_secret = reveals_private_text(saved);
        let datasets = find_datasets(saved, &data)?.into_iter().zip(data.dirs());
        let datasets = datasets.map(|((dataset, _), dir)| match has_public_name(&dataset, dir) {
            true if !is_secret => dataset.without_names(),
            _ => without_corpus_name(&dataset),
        });
        let mut datasets = Vec::from_iter(datasets);
        if datasets.iter().any(|it| !it.recipe.is_complete()) {
            datasets.clear();
        }
        let mut run = RunOrigin {
            settings: BTreeMap::new(),
            dataset_weights: dataset_weights(&data),
            datasets,
            parent,
            parent_rounds: origin.and_then(rounds_in),
            step: manifest.progress.step,
            state: saved.state_roots(),
            log: read_log(saved)?,
            earlier_stages: Vec::new(),
        };
        run.add_earlier_stages(saved)?;
        for (section, table) in &config {
            for (key, value) in table {
                let key = format!("{section}.{key}");
                if is_recorded(&key, &run.log) {
                    run.settings.insert(key, value.to_string());
                }
            }
        }
        Ok(Self::Run(Box::new(run)))
    }
}

impl RunOrigin {
    /// The state that its first stage began with, unless its weights were random.
    pub fn parent_state(&self) -> Option<Parent> {
        let first = self.earlier_stages.first().map_or(&self.log, |first| &first.log);
        Parent::from_settings(&first.head.plan)
    }

    /// All its stages, oldest first. There is at least one.
    pub fn stages(&self) -> Vec<Stage> {
        let last = Stage {
            settings: self.settings.clone(),
            dataset_weights: self.dataset_weights.clone(),
            datasets: self.datasets.clone(),
            step: self.step,
            state: self.state,
            log: self.log.clone(),
        };
        self.earlier_stages.iter().cloned().chain([last]).collect()
    }

    /// The steps that were done before its first stage.
    pub fn first_step(&self) -> u64 {
        self.parent_state().map_or(0, |parent| parent.step)
    }

    /// The value of `key` in the plan of its last stage, which the log commits to.
    pub fn planned(&self, key: &str) -> &str {
        self.log.head.plan.get(key).map_or("", String::as_str)
    }

    /// The first way in which it contradicts itself, or oversteps what a manifest may set.
    pub(super) fn find_problem(&self) -> Option<String> {
        let stages = self.stages();
        if stages.len() > MAX_STAGES {
            Some("it has too many stages".to_owned())
        } else if let Some(problem) = stages.iter().find_map(Stage::find_problem) {
            Some(problem)
        } else if !stages.windows(2).all(|pair| pair[1].follows(&pair[0])) {
            Some("its stages do not follow each other".to_owned())
        } else if self.parent.is_some() && self.parent_state().is_none() {
            Some("it names a parent, but the log has none".to_owned())
        } else {
            None
        }
    }

    /// Adds those that its checkpoint has.
    fn add_earlier_stages(&mut self, saved: &SavedCheckpoint) -> Result<(), Error> {
        if let Some(record) = StageRecord::read(saved)?.filter(|it| !it.earlier.is_empty()) {
            self.parent = record.parent.as_deref().and_then(public_name);
            self.parent_rounds = record.parent_rounds;
            self.earlier_stages = record.earlier;
        } else if let Some(json) = saved.attachment(StageRecord::SIZES_FILE)? {
            let path = saved.path().join(StageRecord::SIZES_FILE);
            let stages = serde_json::from_slice(&json).and_then(|it| stages_from_sizes(it, self));
            self.earlier_stages =
                stages.map_err(|it| checkpoint::Error::Malformed { path, why: it.to_string() })?;
        }
        let room = MAX_SEGMENTS.saturating_sub(self.log.segments.len());
        limit_receipts(&mut self.earlier_stages, room);
        // What the last stage reads too has its name, and its recipe if that was lost.
        let own = Vec::from_iter(self.datasets.iter().map(without_corpus_name));
        for stage in &mut self.earlier_stages {
            if stage.datasets.is_empty()
                && have_hash(&own, &stage.dataset_weights, stage.planned("data"))
            {
                stage.datasets.clone_from(&own);
            }
            for dataset in &mut stage.datasets {
                if let Some(index) = own.iter().position(|it| it == dataset) {
                    dataset.clone_from(&self.datasets[index]);
                }
            }
        }
        Ok(())
    }
}

/// Whether the name of the `dataset` in `dir` was meant as that of a corpus: it is on the Hub, or
/// the user has prepared a folder. Otherwise it is only what a file or folder is called.
fn has_public_name(dataset: &DatasetIdentity, dir: &Path) -> bool {
    let recipe = &dataset.recipe;
    let is_cached = dir.parent().is_some_and(|parent| parent.ends_with(data::CACHE_DIR));
    recipe.name.is_empty() || recipe.options.hub.is_some() || !is_cached && recipe.inputs.files > 1
}

/// Whether the setting `key` affects the results of the stage with this `log`, and is not a path.
pub(super) fn is_recorded(key: &str, log: &SegmentReceiptLog) -> bool {
    let Some((section, name)) = key.split_once('.') else { return false };
    match section {
        _ if !name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_') => false,
        "train" if name == "micro_batch_sequences" => log.head.plan.contains_key(key),
        "run" | "model" | "numerics" | "parallel" | "train" | "optim" => is_part_of_job(key),
        _ => false,
    }
}

/// Whether the mixture of `datasets` with these `weights` has the `planned` hash.
pub(super) fn have_hash(datasets: &[DatasetIdentity], weights: &[u32], planned: &str) -> bool {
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

/// The setting `run.reveals_private_text` of `saved`.
pub(super) fn reveals_private_text(saved: &SavedCheckpoint) -> bool {
    let config = read_sections(&saved.manifest().config).unwrap_or_default();
    config.get("run").and_then(|run| run.get("reveals_private_text")?.as_bool()) == Some(true)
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

/// The rounds in an `origin` that names a federation's model: `DIR after N rounds`.
fn rounds_in(origin: &str) -> Option<u64> {
    origin.strip_suffix(" rounds")?.rsplit_once(" after ")?.1.parse().ok()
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
