//! The settings that a federation would have, for forecasts of its costs.

use neuroshard_base::crypto::PeerId;
use neuroshard_data::Manifest;
use neuroshard_diloco::genesis::{Genesis, GenesisMember};

use super::fit::{budget_settings, epochs_setting};
use super::genesis::with_members;
use crate::config::{GenesisFile, RunConfig, load_new_genesis};
use crate::job::{Error, JobConfig, PreparationLevel};

/// The genesis file of one founder who trains what `job` describes. The job's file and overrides
/// are a federation's settings. No node is created, and no weights are converted.
pub(crate) fn preview_genesis(job: &JobConfig) -> Result<Genesis, Error> {
    let mut overrides = job.overrides.clone();
    overrides.extend(job.steps.map(|steps| format!("train.steps={steps}")));
    overrides.extend(job.tokens.map(|tokens| format!("train.tokens={tokens}")));
    let file = match &job.file {
        Some(path) => GenesisFile::read(path)?,
        None => GenesisFile::from_text("the defaults", ""),
    };
    // Validation needs a member, but its identity does not matter here.
    let member = GenesisMember { key: PeerId::from_index(1), ..GenesisMember::default() };
    let file = with_members(file, vec![member])?.with_defaults(&settings_of_inputs(job)?);
    let genesis = load_new_genesis(&file, &overrides)?;
    if let Some((epochs, dir)) = job.epochs.zip(genesis.data.dir.as_ref()) {
        overrides.push(epochs_setting(&Manifest::load(dir)?, epochs));
        return Ok(load_new_genesis(&file, &overrides)?);
    }
    let is_given = |(section, key)| {
        let text = RunConfig::given_text(job.file.as_deref(), &overrides, section, key);
        text.is_ok_and(|text| text.is_some())
    };
    let has_length = LENGTH_KEYS.into_iter().any(is_given);
    let is_fitted = !job.data.is_empty() && job.from.is_none() && !genesis.privacy.is_on();
    let Some(dir) = genesis.data.dir.as_ref().filter(|_| is_fitted && !has_length) else {
        return Ok(genesis);
    };
    let budget = budget_settings(&genesis, &Manifest::load(dir)?).join("\n");
    Ok(load_new_genesis(&file.with_defaults(&budget), &overrides)?)
}

/// The settings that follow from the data and from the model to start with, as a config file.
fn settings_of_inputs(job: &JobConfig) -> Result<String, Error> {
    if job.data.is_empty() && job.from.is_none() {
        return Ok(String::new());
    }
    let concerns_inputs = |set: &&String| set.starts_with("model.") || set.starts_with("train.seq");
    let overrides = job.overrides.iter().filter(concerns_inputs).cloned().collect();
    let run = JobConfig { file: None, overrides, ..job.clone() };
    let inputs = run.find_inputs(PreparationLevel::Forecast { sequences: None })?;
    let RunConfig { mut model, data, train, .. } = inputs.config;
    if job.from.is_none() && job.file.is_some() {
        // Sizes that are fitted to the text would mix with those of the file.
        model = neuroshard_train::model::Config { vocab: model.vocab, ..Default::default() };
    }
    let invalid = |error| Error::invalid("DATA", error);
    let mut tables = toml::Table::new();
    tables.insert("model".into(), toml::Value::try_from(model).map_err(invalid)?);
    tables.insert("data".into(), toml::Value::try_from(data).map_err(invalid)?);
    let fine_tuning = if job.from.is_some() { "[optim]\nfinetune_from = 0\n" } else { "" };
    Ok(format!("{tables}\n[train]\nseq_len = {}\n{fine_tuning}", train.seq_len))
}

const LENGTH_KEYS: [(&str, &str); 3] =
    [("train", "steps"), ("train", "tokens"), ("federation", "tokens")];
