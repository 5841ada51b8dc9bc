//! [`RunPreview`]: what a job would train, found without its ranks and devices.

use neuroshard_data::Dataset;
use neuroshard_train::Plan;
use neuroshard_train::defaults::Explanation;
use neuroshard_train::privacy;
use neuroshard_train::privacy::{Accountant, DpSgd};
use serde::Serialize;

use super::inputs::{FirstState, JobInputs};
use super::resolved::JobStart;
use super::{Error, PreparationLevel, Request, ResolvedJob};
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
    /// What the run draws its batches from: `sequence` or, in a private run, `document` or
    /// `chat`.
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
    /// The run that `job` describes. If it was resolved without its dataset, that is taken to have
    /// this many training `sequences`.
    pub fn new(mut job: ResolvedJob, sequences: Option<u64>) -> Result<Self, Error> {
        let first_step = job.parent.map_or(0, |parent| parent.step);
        let units = match &job.local.dataset {
            Some(dataset) => Some(count_units(&job.config, dataset)?),
            None => sequences,
        };
        if let Some(units) = units {
            job.config.calibrate_noise(units, first_step)?;
        }
        let plan = job.plan()?;
        let steps_done = match job.start {
            JobStart::Resume { step: Some(step) } => step,
            _ => first_step,
        };
        let private_units = units.filter(|_| plan.privacy.is_on());
        Ok(Self {
            steps_left: plan.train.stop_after.saturating_sub(steps_done),
            data: data_uses(&job, &plan, units)?,
            privacy: private_units.map(|units| PrivacyBudget::new(&plan, units)).transpose()?,
            plan,
            config: job.config,
            explanations: job.local.explanations,
        })
    }

    /// Whether the run cannot start as it is, because its dataset was not opened.
    pub fn lacks_data(&self) -> bool {
        self.data.first().is_none_or(|data| data.name == ASSUMED)
    }

    /// As [`Self::new`], for a run from random weights whose settings follow from `request` and
    /// are complete.
    pub fn from_settings(
        request: &Request,
        config: RunConfig,
        hardware: Hardware,
        sequences: Option<u64>,
    ) -> Result<Self, Error> {
        let preparation = PreparationLevel::Forecast { sequences };
        let inputs = JobInputs::new(config, FirstState::Random, request, preparation);
        Self::new(inputs.resolve(hardware)?, sequences)
    }
}

impl PrivacyBudget {
    fn new(plan: &Plan, units: u64) -> Result<Self, Error> {
        let sampling_rate = plan.privacy.sampling_rate(plan.train.batch_sequences, units);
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

/// The number of sequences, or of privacy units, that the run draws its batches from.
fn count_units(config: &RunConfig, dataset: &Dataset) -> Result<u64, Error> {
    let seq_len = config.train.seq_len;
    if config.privacy.is_on() {
        Ok(dataset.num_privacy_units(config.privacy.unit(), seq_len)?)
    } else {
        Ok(dataset.num_train_sequences(seq_len)?)
    }
}

fn data_uses(job: &ResolvedJob, plan: &Plan, units: Option<u64>) -> Result<Vec<DataUse>, Error> {
    let config = &job.config;
    let dataset = job.local.dataset.as_deref();
    let Some(units) = units else {
        let has_stories = job.is_from_scratch() && config.data.first_dir().is_none();
        let name = "the built-in stories".to_owned();
        let stories = DataUse { name, unit: "sequence", count: None, epochs: None };
        return Ok(Vec::from_iter(has_stories.then_some(stories)));
    };
    // It includes what the runs that this one continues have read.
    let last = plan.train.stop_after;
    let private = dataset.filter(|_| plan.privacy.is_on());
    let unit = private.map_or("sequence", |it| it.privacy_unit_name(plan.privacy.unit()));
    let data_use = |name: String, count: u64, read: u64| {
        let epochs = read as f64 / count.max(1) as f64;
        DataUse { name, unit, count: Some(count), epochs: Some(epochs) }
    };
    let Some(dataset) = dataset else {
        return Ok(vec![data_use(ASSUMED.into(), units, plan.next_sequence(last))]);
    };
    let read = plan.sequences_read(dataset, last);
    if dataset.sources().is_empty() {
        let name = match &job.pinned_request().data[..] {
            [] => dataset.corpus().dir().display().to_string(),
            paths => super::data::names(paths),
        };
        return Ok(vec![data_use(name, units, read[0])]);
    }
    let mut uses = Vec::new();
    for (source, read) in dataset.sources().iter().zip(read) {
        let count = count_units(config, &source.dataset)?;
        uses.push(data_use(source.name.clone(), count, read));
    }
    Ok(uses)
}

/// The name of a dataset of which only the size is given.
const ASSUMED: &str = "as assumed";
