//! The config file of a run: one table per module, each owned by that module.
//!
//! Settings come in layers: a command's arguments, over the file, over another run. `defaults/`
//! derives whatever none of them sets. All validation errors are reported at once, each with its
//! file, line and key. Lower modules see only their own table.

mod defaults;
mod error;
mod fields;
mod given;
pub mod keys;
mod layer;
mod paths;
mod reference;
mod sections;
mod settings;
mod size;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

pub use defaults::{Context, Devices, Hardware, Origin, least_tokens};
pub(crate) use defaults::{Fit, ParentRun};
pub use error::{Error, SettingError};
pub use given::GivenSettings;
pub use layer::{Layer, changes, key_of};
use neuroshard_base::{files, metrics};
use neuroshard_data as data;
use neuroshard_kernels::backend;
use neuroshard_model as model;
use neuroshard_model::optim;
use neuroshard_train::{self as train, parallel};
pub use reference::reference;
pub use sections::settings_named;
use serde::{Deserialize, Serialize};
pub use settings::Settings;
pub(crate) use size::shape_of;
pub use size::{parse_count, preset_name, size_settings};

cfg_select! {
    feature = "federation" => {
        mod genesis;
        mod genesis_file;
        mod new_genesis;
        pub use genesis::load_genesis;
        pub use genesis_file::GenesisFile;
        pub use new_genesis::{Founding, GenesisText, NewGenesis, TrainedModel, load_new_genesis};
        #[path = "reference/genesis.rs"]
        mod genesis_reference;
        use genesis_reference::describe_files;
    }
    _ => {
        fn describe_files(_reference: &mut String) {}
    }
}

/// The settings of a run: `[run] [model] [data] [numerics] [device] [parallel] [train] [optim]
/// [privacy] [metrics]`.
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
    /// Differential privacy.
    pub privacy: train::PrivacyConfig,
    /// Logging.
    pub metrics: metrics::Config,
    /// The keys set by the config file or `--set`, as `section.key`. All others have defaults, or
    /// values inherited from another run.
    #[serde(skip)]
    pub given: BTreeSet<String>,
    /// The length of a new run in epochs, until its steps are derived from it.
    #[serde(skip)]
    pub epochs: Option<f64>,
}

impl RunConfig {
    /// The settings of a new run on one CPU, from the config file at `path` and `overrides`
    /// (`section.key=value`). All other keys are derived from them.
    pub fn load(path: Option<&Path>, overrides: &[String]) -> Result<Self, Error> {
        Ok(GivenSettings::load(path, overrides)?.preview(Hardware::default())?.config)
    }

    /// Parses `text`, the stored config called `name`, and applies `overrides`. Nothing is derived:
    /// a key that is missing has the constant default of its type, which never changes.
    pub fn from_text(name: &str, text: &str, overrides: &[String]) -> Result<Self, Error> {
        GivenSettings::from_settings(&Settings::from_text(name, text, overrides)?)?.into_existing()
    }

    /// The settings of the existing run `other`, called `name`, as far as `takes` accepts their
    /// keys, under the config file at `path` and `overrides`. Nothing is derived.
    pub fn load_over(
        name: &str,
        other: &Self,
        takes: impl Fn(&str) -> bool,
        path: Option<&Path>,
        overrides: &[String],
    ) -> Result<Self, Error> {
        GivenSettings::load(path, overrides)?.over(name, other, takes)?.into_existing()
    }

    /// These settings with the default micro-batch of GPUs, if the profile is `grid`. It does not
    /// affect results there, so it follows the device, and is not saved.
    pub fn with_gpu_micro_batch(&self) -> Self {
        let mut config = self.clone();
        if self.numerics.profile.is_portable() && self.train.micro_batch_sequences == 0 {
            config.train.micro_batch_sequences = train::gpu_micro_batch(self.train.seq_len);
        }
        config
    }

    /// Serializes all settings as a config file.
    pub fn to_toml(&self) -> Result<String, Error> {
        let invalid = |e: toml::ser::Error| Error::invalid_file("the configuration", e.to_string());
        Ok(format!("version = {VERSION}\n\n{}", toml::to_string(self).map_err(invalid)?))
    }

    /// The tables that determine the training plan.
    pub fn parts(&self) -> train::PlanSections<'_> {
        // A table may be omitted if `train::is_part_of_job` knows that it never affects results.
        let Self {
            run,
            model,
            data,
            numerics,
            device: _,
            parallel,
            train,
            optim,
            privacy,
            metrics: _,
            given: _,
            epochs: _,
        } = self;
        train::PlanSections { run, model, data, numerics, parallel, train, optim, privacy }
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
pub fn read_text(path: &Path) -> io::Result<String> {
    data::decode_text(&files::read_bounded(path, MAX_BYTES)?)
}

/// The version of a config file. Adding or retiring a key does not change it.
const VERSION: u64 = 1;
/// The size limit of a config file.
const MAX_BYTES: u64 = 1 << 20;
