//! [`RunPreview`]: what a job would train, found without its ranks and devices.

use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hasher};
use neuroshard_data::Dataset;
use neuroshard_train::defaults::Explanation;
use neuroshard_train::privacy::{self, Accountant, DpSgd};
use neuroshard_train::train::{Parent, Plan};
use serde::Serialize;

use super::start::{FirstState, Start};
use super::train::{check_privacy, open_dataset};
use super::{Error, check_plan};
use crate::config::{Hardware, RunConfig};

/// The settings and the plan that [`Job::open`](super::Job::open) would arrive at.
#[derive(Debug)]
pub struct RunPreview {
    /// What the run would save as its `config.toml`.
    pub config: RunConfig,
    pub explanations: Vec<Explanation>,
    pub plan: Plan,
    /// The steps that are still to be done.
    pub steps_left: u64,
    /// One entry per dataset. Empty if nothing is known about the data.
    pub data: Vec<DataUse>,
    /// `None` if the run is not private, or if the size of its data is unknown.
    pub privacy: Option<PrivacyBudget>,
}

/// How often a run reads a dataset.
#[derive(Debug, Serialize)]
pub struct DataUse {
    pub name: String,
    /// What the run draws its batches from: `sequence` or, in a private run, `chat`.
    pub unit: &'static str,
    /// The number of such units. `None` for the built-in stories, which a preview does not prepare.
    pub count: Option<u64>,
    pub epochs: Option<f64>,
}

/// The differential privacy of a whole run.
#[derive(Debug, Serialize)]
pub struct PrivacyBudget {
    /// An upper bound. It is infinite if the noise protects nothing.
    pub epsilon: f64,
    pub delta: f64,
    pub noise: f64,
    pub sampling_rate: f64,
    pub steps: u64,
    /// The method that gave the bound.
    pub accountant: &'static str,
}

impl RunPreview {
    /// The run that `start` would become on `hardware`. If `sequences` is given, the dataset is not
    /// opened, and is taken to have that many training sequences.
    pub fn new(
        mut start: Start,
        hardware: Hardware,
        sequences: Option<u64>,
    ) -> Result<Self, Error> {
        let dataset = if sequences.is_some() { None } else { open_if_present(&start)? };
        if let Some(dataset) = &dataset {
            check_privacy(&mut start, dataset)?;
        }
        start.derive(hardware, dataset.as_deref())?;
        let first_step = parent_of(&start)?.map_or(0, |parent| parent.step);
        let units = match &dataset {
            Some(dataset) => Some(count_units(&start.config, dataset)?),
            None => sequences,
        };
        if let Some(units) = units {
            start.config.calibrate_noise(units, first_step)?;
        }
        let plan = plan_on(hardware, &start, dataset.as_deref())?;
        let steps_done = match &start.state {
            FirstState::Resumed(Some(manifest)) => manifest.progress.step,
            _ => first_step,
        };
        let private_units = units.filter(|_| plan.privacy.is_on());
        Ok(Self {
            steps_left: plan.train.stop_after.saturating_sub(steps_done),
            data: data_uses(&start, &plan, dataset.as_deref(), units)?,
            privacy: private_units.map(|units| PrivacyBudget::new(&plan, units)).transpose()?,
            plan,
            config: start.config,
            explanations: start.explanations,
        })
    }

    /// Whether the run cannot start as it is, because its dataset was not opened.
    pub fn lacks_data(&self) -> bool {
        self.data.first().is_none_or(|data| data.name == ASSUMED)
    }

    /// As [`Self::new`], for a run from random weights whose settings follow from `request` and
    /// are complete.
    pub fn from_settings(
        request: &super::JobConfig,
        config: RunConfig,
        hardware: Hardware,
        sequences: Option<u64>,
    ) -> Result<Self, Error> {
        let start = Start::new(config, FirstState::Random, request.clone());
        Self::new(start, hardware, sequences)
    }
}

impl PrivacyBudget {
    fn new(plan: &Plan, units: u64) -> Result<Self, Error> {
        let sampling_rate = plan.train.batch_sequences as f64 / units as f64;
        let noise = plan.privacy.noise.unwrap_or(0.0);
        let delta = plan.privacy.delta(units);
        let steps = plan.train.steps.saturating_sub(plan.parent.map_or(0, |parent| parent.step));
        let bound = DpSgd::new(sampling_rate, noise, steps)
            .and_then(|training| privacy::epsilon(&training, delta))
            .map_err(|error| Error::invalid("privacy", error))?;
        let accountant = match bound.accountant {
            Accountant::Pld => "privacy loss distribution (PLD)",
            Accountant::Rdp => "Renyi differential privacy (RDP)",
        };
        Ok(Self { epsilon: bound.epsilon, delta, noise, sampling_rate, steps, accountant })
    }
}

/// The plan of a run with `config`, for questions that do not depend on its dataset.
pub fn plan_without_data(config: &RunConfig) -> Result<Plan, Error> {
    let any_data = Hasher::new(Domain::Plan).finish();
    Ok(Plan::new(&config.parts(), any_data)?)
}

/// Opens the dataset, unless it is on another machine or has not been chosen yet.
fn open_if_present(start: &Start) -> Result<Option<Arc<Dataset>>, Error> {
    match start.config.data.first_dir() {
        Some(dir) if dir.exists() => open_dataset(start).map(Some),
        _ => Ok(None),
    }
}

/// The checkpoint that the run starts from, or started from before it was stopped.
fn parent_of(start: &Start) -> Result<Option<Parent>, Error> {
    Ok(match &start.state {
        FirstState::Random | FirstState::Resumed(None) => None,
        FirstState::Parent(_, manifest) => {
            Some(Parent::new(manifest, &plan_without_data(&start.config)?))
        }
        FirstState::Resumed(Some(manifest)) => Parent::from_settings(&manifest.plan),
    })
}

fn plan_on(hardware: Hardware, start: &Start, dataset: Option<&Dataset>) -> Result<Plan, Error> {
    let config = &start.config;
    let config = if hardware.devices.has_gpus() { &config.with_gpu_micro_batch() } else { config };
    let plan = match (dataset, parent_of(start)?) {
        (Some(dataset), _) => start.plan(config, dataset)?,
        (None, Some(parent)) => plan_without_data(config)?.with_parent(parent),
        (None, None) => plan_without_data(config)?,
    };
    check_plan(&plan, hardware.devices, &start.how_to_train_in_grid())?;
    Ok(plan)
}

/// The number of sequences, or of chats, that the run draws its batches from.
fn count_units(config: &RunConfig, dataset: &Dataset) -> Result<u64, Error> {
    let seq_len = config.train.seq_len;
    if config.privacy.is_on() {
        Ok(dataset.num_privacy_units(seq_len)?)
    } else {
        Ok(dataset.num_train_sequences(seq_len)?)
    }
}

fn data_uses(
    start: &Start,
    plan: &Plan,
    dataset: Option<&Dataset>,
    units: Option<u64>,
) -> Result<Vec<DataUse>, Error> {
    let config = &start.config;
    let Some(units) = units else {
        let has_stories = start.is_from_scratch() && config.data.first_dir().is_none();
        let name = "the built-in stories".to_owned();
        let stories = DataUse { name, unit: "sequence", count: None, epochs: None };
        return Ok(Vec::from_iter(has_stories.then_some(stories)));
    };
    // It includes what the runs that this one continues have read.
    let read = plan.next_sequence(plan.train.stop_after) as f64;
    let unit =
        dataset.filter(|_| plan.privacy.is_on()).map_or("sequence", Dataset::privacy_unit_name);
    let data_use = |name: String, count: u64, share: f64| {
        let epochs = share * read / count.max(1) as f64;
        DataUse { name, unit, count: Some(count), epochs: Some(epochs) }
    };
    let Some(dataset) = dataset else { return Ok(vec![data_use(ASSUMED.into(), units, 1.0)]) };
    if dataset.sources().is_empty() {
        let name = match &start.request.data[..] {
            [] => dataset.corpus().dir().display().to_string(),
            paths => super::data::names(paths),
        };
        return Ok(vec![data_use(name, units, 1.0)]);
    }
    let total: f64 = dataset.sources().iter().map(|source| f64::from(source.weight)).sum();
    let mut uses = Vec::new();
    for source in dataset.sources() {
        let count = count_units(config, &source.dataset)?;
        uses.push(data_use(source.name.clone(), count, f64::from(source.weight) / total));
    }
    Ok(uses)
}

/// The name of a dataset of which only the size is given.
const ASSUMED: &str = "as assumed";
