//! A run as a list of stages, from random weights or an imported model on.
//!
//! A stage is the steps of one plan. A run that starts from another adds one, and so does a growth.

use std::collections::BTreeMap;

use neuroshard_data::{Dataset, DatasetIdentity, MixtureIdentity, ReadPositions};
use neuroshard_formats::checkpoint::{Attachment, SavedCheckpoint, StateRoots};
use serde::{Deserialize, Serialize};

use super::ModelOrigin;
use super::run_origin::{have_hash, is_recorded};
use crate::{Error, Parent, Plan, SegmentReceiptLog};

/// The steps of one plan. Its fields are those of a [`RunOrigin`](super::RunOrigin).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stage {
    pub settings: BTreeMap<String, String>,
    pub dataset_weights: Vec<u32>,
    pub datasets: Vec<DatasetIdentity>,
    /// Its last step.
    pub step: u64,
    pub state: StateRoots,
    pub log: SegmentReceiptLog,
}

/// What a checkpoint knows of its stages, so that neither an export nor a later stage needs the
/// files of an earlier one. Private runs, imported models and earlier releases have none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StageRecord {
    /// What its own stage reads.
    mixture: MixtureIdentity,
    /// The [`public_name`](super::public_name) of the model that the `earlier` stages began with.
    pub(super) parent: Option<String>,
    /// If that model was a federation's, the rounds that it had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) parent_rounds: Option<u64>,
    /// Oldest first.
    pub(super) earlier: Vec<Stage>,
}

impl Stage {
    /// The state that it began with, unless its weights were random.
    pub fn parent_state(&self) -> Option<Parent> {
        Parent::from_settings(&self.log.head.plan)
    }

    /// The steps that were done before it.
    pub fn first_step(&self) -> u64 {
        self.parent_state().map_or(0, |parent| parent.step)
    }

    /// The value of `key` in the plan, which the log commits to.
    pub fn planned(&self, key: &str) -> &str {
        self.log.head.plan.get(key).map_or("", String::as_str)
    }

    /// The tokens that it has read of each of its datasets.
    pub fn dataset_tokens(&self) -> Vec<u64> {
        let number = |key| self.planned(key).parse::<u64>().unwrap_or(0);
        let steps = self.step.saturating_sub(self.first_step());
        let sequences = steps.saturating_mul(number("train.batch_sequences"));
        let tokens = u128::from(sequences.saturating_mul(number("train.seq_len")));
        let weights = || self.dataset_weights.iter().copied().map(u128::from);
        let total = weights().sum::<u128>().max(1);
        weights().map(|weight| (tokens * weight / total) as u64).collect()
    }

    /// Whether anybody can replay it from its text.
    pub(super) fn is_replayable(&self) -> bool {
        !self.datasets.is_empty() && self.planned("numerics.profile") != "bf16"
    }

    /// Whether it began where `earlier` ended.
    pub(super) fn follows(&self, earlier: &Self) -> bool {
        let end = (earlier.step, earlier.log.head.plan_hash);
        self.parent_state().is_some_and(|parent| (parent.step, parent.plan) == end)
    }

    /// The first way in which it contradicts itself, or oversteps what a manifest may set.
    pub(super) fn find_problem(&self) -> Option<String> {
        let planned = self.planned("train.steps").parse().unwrap_or(0);
        let steps = [self.first_step(), self.log.head.step, self.log.last_step(), self.step];
        let is_long = |value: &String| value.len() > MAX_VALUE_BYTES || value.contains('\n');
        if let Some((line, why)) = self.log.find_break() {
            Some(format!("line {line} of the log: {why}"))
        } else if let Some(key) = self.settings.keys().find(|key| !is_recorded(key, &self.log)) {
            Some(format!("a manifest may not set {key}"))
        } else if self.settings.len().max(self.dataset_weights.len()) > MAX_ENTRIES
            || self.settings.values().any(is_long)
        {
            Some("the settings are too long".to_owned())
        } else if !steps.is_sorted() || self.step > planned {
            Some(format!("step {} does not fit the log", self.step))
        } else if !self.datasets.is_empty()
            && !have_hash(&self.datasets, &self.dataset_weights, self.planned("data"))
        {
            Some("the datasets are not those of the log".to_owned())
        } else {
            None
        }
    }
}

impl StageRecord {
    /// Its file among the attachments.
    pub const FILE: &str = "neuroshard-stages.json";
    /// The file in which an earlier release has the sizes that a pool has outgrown.
    pub(crate) const SIZES_FILE: &str = "neuroshard-sizes.json";

    /// That of a run on `dataset` whose list begins with its own stage.
    pub(crate) fn first(dataset: &Dataset) -> Self {
        Self { mixture: MixtureIdentity::new(dataset), ..Self::default() }
    }

    /// That of a run on `dataset` that adds a stage to those of `saved`.
    pub(crate) fn after(saved: &SavedCheckpoint, dataset: &Dataset) -> Result<Self, Error> {
        let first = Self::first(dataset);
        let ModelOrigin::Run(run) = ModelOrigin::from_checkpoint(saved, None)? else {
            return Ok(first);
        };
        let mut earlier = run.stages();
        limit_receipts(&mut earlier, MAX_RECEIPTS);
        // An export names only the corpora that its own stage reads.
        for dataset in earlier.iter_mut().flat_map(|stage| &mut stage.datasets) {
            *dataset = without_corpus_name(dataset);
        }
        let parent_rounds = run.parent_rounds;
        let record = Self { parent: run.parent, parent_rounds, earlier, ..first.clone() };
        let is_valid = record.earlier.iter().all(|stage| stage.find_problem().is_none());
        if is_valid && record.earlier.len() < MAX_STAGES && record.to_json().len() <= MAX_BYTES {
            return Ok(record);
        }
        tracing::warn!(
            "a manifest cannot hold the earlier stages of this run, so its audit will need the \
             checkpoint that it starts from"
        );
        Ok(first)
    }

    pub(crate) fn read(saved: &SavedCheckpoint) -> Result<Option<Self>, Error> {
        Ok(saved.json_attachment(Self::FILE)?)
    }

    pub(crate) fn to_attachment(&self) -> Attachment {
        Attachment { name: Self::FILE.into(), bytes: self.to_json() }
    }

    fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }
}

impl Plan {
    /// The plan of a stage that begins with the checkpoint `saved` of another.
    ///
    /// # Errors
    /// If the record of its stages is damaged.
    pub fn after(self, saved: &SavedCheckpoint) -> Result<Self, Error> {
        let parent = Parent::new(saved.manifest(), &self);
        let positions = self.positions_after(saved)?;
        Ok(self.with_parent(parent).with_positions(positions))
    }

    fn positions_after(&self, saved: &SavedCheckpoint) -> Result<ReadPositions, Error> {
        let manifest = saved.manifest();
        let then = &manifest.plan;
        // Another seed asks for another order.
        if manifest.progress.seed != self.seed {
            return Ok(ReadPositions::default());
        }
        let earlier = Parent::positions_in(then);
        if Parent::has_same_order(manifest, self) {
            return Ok(earlier);
        }
        let mixture = StageRecord::read(saved)?.map(|record| record.mixture);
        let mixture = mixture.filter(|it| then.get("data") == Some(&it.hash().to_string()));
        let seq_len = then.get("train.seq_len").and_then(|text| text.parse().ok());
        Ok(match mixture.zip(seq_len) {
            Some((mixture, seq_len)) => {
                earlier.after(&mixture, self.seed, seq_len, manifest.progress.next_sequence)
            }
            None => earlier,
        })
    }
}

/// `dataset`, as the stages after the one that has read it know it. Its root covers the name.
pub(super) fn without_corpus_name(dataset: &DatasetIdentity) -> DatasetIdentity {
    DatasetIdentity { root: None, recipe: dataset.recipe.anonymous(), ..dataset.clone() }
}

/// Leaves out the receipts that there is no `room` for. An audit then notices a difference only at
/// the end of such a stage.
pub(super) fn limit_receipts(stages: &mut [Stage], mut room: usize) {
    for Stage { log, .. } in stages {
        log.segments.truncate(room);
        room -= log.segments.len();
    }
}

pub(super) const MAX_STAGES: usize = 1000;
/// Every checkpoint has a copy of those of the earlier stages.
const MAX_RECEIPTS: usize = 5000;
/// With its indentation, such a record fits beside the last stage in a manifest.
const MAX_BYTES: usize = 6 << 20;
const MAX_ENTRIES: usize = 10_000;
const MAX_VALUE_BYTES: usize = 100_000;
