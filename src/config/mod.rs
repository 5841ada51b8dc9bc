//! The config file of a run: one table per module, each owned by that module.
//!
//! The file and any `--set section.key=value` overrides are layered over the defaults. All
//! validation errors are reported at once, each with its file, line and key. Lower modules see only
//! their own table.

mod derived;
mod document;
mod error;
mod fields;
#[cfg(feature = "federation")]
mod genesis;
#[cfg(feature = "federation")]
mod new_genesis;
mod open_settings;
mod paths;
mod reference;
#[cfg(feature = "federation")]
mod scenario;
mod sections;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use document::Document;
pub use document::changes;
pub use error::{Diagnostic, Error};
#[cfg(feature = "federation")]
pub use genesis::load_genesis;
use neuroshard_base::files;
use neuroshard_base::metrics;
use neuroshard_data as data;
use neuroshard_kernels::backend;
use neuroshard_train::{model, optim, parallel, train};
#[cfg(feature = "federation")]
pub use new_genesis::{load_new_genesis, load_untuned_genesis};
use open_settings::{FROM_SCRATCH_KEYS, OpenSettings, OptimizerDefaults};
pub use reference::reference;
#[cfg(feature = "federation")]
pub use scenario::{ScenarioFile, load_scenario};
pub use sections::settings_named;
use serde::{Deserialize, Serialize};

/// The settings of a run: `[run] [model] [data] [numerics] [device] [parallel] [train] [optim]
/// [growth] [privacy] [metrics]`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RunConfig {
    /// The run's directory and seed.
    pub run: train::Run,
    /// The model's dimensions, or a preset.
    pub model: model::Config,
    /// The training dataset.
    pub data: data::Config,
    /// Precision and summation order.
    pub numerics: train::Numerics,
    /// The compute device. Never affects results.
    pub device: backend::Config,
    /// How the run is parallelized across ranks.
    pub parallel: parallel::Config,
    /// Run length, batch size and intervals.
    pub train: train::Config,
    /// The optimizer.
    pub optim: optim::Config,
    /// Model growth during the run.
    pub growth: train::GrowthConfig,
    /// Differential privacy.
    pub privacy: train::PrivacyConfig,
    /// Logging.
    pub metrics: metrics::Config,
    /// The keys set by the config file or `--set`, as `section.key`. All others have defaults, or
    /// values inherited from another run.
    #[serde(skip)]
    pub given: BTreeSet<String>,
    /// The settings that are derived from others.
    #[serde(skip)]
    pub open: OpenSettings,
}

impl RunConfig {
    /// Loads the settings of a new run from the config file at `path` and `overrides`
    /// (`section.key=value`). Unset keys get defaults; those of the optimizer are tuned to the run
    /// ([`optim::Config::fitted`]).
    pub fn load(path: Option<&Path>, overrides: &[String]) -> Result<Self, Error> {
        Self::load_with(path, overrides, OptimizerDefaults::Fitted)
    }

    /// Like [`Self::load`], for a run that fine-tunes a trained model from step 0. Its default
    /// profile is `bf16`, which multiplies published weights unchanged.
    pub fn load_for_trained(path: Option<&Path>, overrides: &[String]) -> Result<Self, Error> {
        let mut config = Self::load_with(path, overrides, OptimizerDefaults::FittedToTrained)?;
        config.optim.finetune_from.get_or_insert(0);
        config.fit_optimizer();
        Ok(config)
    }

    fn load_with(
        path: Option<&Path>,
        overrides: &[String],
        defaults: OptimizerDefaults,
    ) -> Result<Self, Error> {
        let name = path.map_or("the defaults".to_owned(), |path| path.display().to_string());
        let document = load_document(path, overrides)?;
        let given = document.keys();
        Self::from_document(&name, document, given, defaults)
    }

    /// Parses the config file `name` from `text` and applies `overrides`. Defaults are not tuned to
    /// the run.
    pub fn from_text(name: &str, text: &str, overrides: &[String]) -> Result<Self, Error> {
        let document = Document::with_overrides(name, text, overrides)?;
        let given = document.keys();
        Self::from_document(name, document, given, OptimizerDefaults::Plain)
    }

    /// Like [`Self::load`], but unset keys that `takes` accepts are inherited from the run `name`.
    pub fn load_over(
        name: &str,
        other: &Self,
        takes: impl Fn(&str) -> bool,
        path: Option<&Path>,
        overrides: &[String],
    ) -> Result<Self, Error> {
        let mut document = load_document(path, overrides)?;
        let given = document.keys();
        document.fill_from(Document::parse(name, &other.to_toml()?)?, takes);
        Self::from_document(name, document, given, OptimizerDefaults::FittedToTrained)
    }

    /// Returns the value of `section.key` in the config file at `path` or in `overrides`, as text.
    pub fn given_text(
        path: Option<&Path>,
        overrides: &[String],
        section: &str,
        key: &str,
    ) -> Result<Option<String>, Error> {
        Ok(load_document(path, overrides)?.text(section, key))
    }

    /// The settings of a document, of which the user has set the keys `given`.
    fn from_document(
        name: &str,
        document: Document,
        given: BTreeSet<String>,
        defaults: OptimizerDefaults,
    ) -> Result<Self, Error> {
        let mut diagnostics = Vec::new();
        let table = sections::validate(&document, sections::RUN_SECTIONS, &mut diagnostics);
        // Every entry was checked alone, so any remaining error concerns their combination.
        let mut config = Self::deserialize(toml::Value::Table(table))
            .map_err(|e| Error::invalid_file(name, e.message().to_owned()))?;
        if let (OptimizerDefaults::Fitted, Ok(dims)) = (defaults, config.model.dims()) {
            config.train.fit_to_model(&dims, |key| given.contains(key));
        }
        if document.text("train", "batch_sequences").is_none() {
            config.fit_default_batch();
        }
        config.given = given;
        let mut errors = config.take_tokens(&document, defaults).err().unwrap_or_default();
        if defaults != OptimizerDefaults::Plain {
            let mut keys = document.keys();
            if defaults == OptimizerDefaults::FittedToTrained {
                keys.extend(FROM_SCRATCH_KEYS.map(str::to_owned));
            }
            config.open.optim_keys = Some(keys);
            config.fit_optimizer();
        }
        config.fit_min_lr();
        config.fit_guard();
        let optim = &config.optim;
        let steps = config.train.steps;
        errors.merge(config.parts().validate());
        errors.merge(config.growth.validate(&config.model, optim, steps));
        if config.growth.at_step > 0 && config.privacy.is_on() {
            errors.push("growth.at_step", "a private run cannot grow its model; leave it unset");
        }
        diagnostics.extend(errors.iter().map(|e| document.diagnostic(&e.key, e.reason.clone())));
        if diagnostics.is_empty() { Ok(config) } else { Err(Error::Invalid(diagnostics)) }
    }

    /// Serializes all settings as a config file.
    pub fn to_toml(&self) -> Result<String, Error> {
        let text = toml::to_string(self);
        text.map_err(|e| Error::invalid_file("the configuration", e.to_string()))
    }

    /// The tables that determine the training plan.
    pub fn parts(&self) -> train::PlanSections<'_> {
        // A table may be omitted if all its keys are in `train::NOT_PART_OF_THE_JOB`.
        let Self {
            run,
            model,
            data,
            numerics,
            device: _,
            parallel,
            train,
            optim,
            growth: _,
            privacy,
            metrics: _,
            given: _,
            open: _,
        } = self;
        train::PlanSections { run, model, data, numerics, parallel, train, optim, privacy }
    }
}

/// Parses the config file at `path`, if any, and applies `overrides`.
fn load_document(path: Option<&Path>, overrides: &[String]) -> Result<Document, Error> {
    match path {
        Some(path) => {
            Document::with_overrides(&path.display().to_string(), &read(path)?, overrides)
        }
        None => Document::with_overrides("the defaults", "", overrides),
    }
}

/// Reads a config file.
fn read(path: &Path) -> Result<String, Error> {
    let failed = |source| Error::Read { path: path.to_owned(), source };
    let size_bytes = files::metadata(path).map_err(failed)?.len();
    if size_bytes > MAX_BYTES {
        let why = format!("{size_bytes} bytes; a config file may have at most {MAX_BYTES}");
        return Err(Error::invalid_file(&path.display().to_string(), why));
    }
    read_text(path).map_err(failed)
}

/// The text of a config or genesis file, if it is within the size limit.
pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    String::from_utf8(files::read_bounded(path, MAX_BYTES)?)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "not valid UTF-8"))
}

/// The size limit of a config file.
const MAX_BYTES: u64 = 1 << 20;
