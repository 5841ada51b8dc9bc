//! [`GivenSettings`]: the settings of a run, before anything is derived from them.

use std::path::Path;

use neuroshard_base::diagnostic::OtherVersion;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::Dataset;
use serde::Deserialize;

use super::defaults::{Context, Derived, Hardware, derive, steps_for_tokens, token_budget};
use super::{Error, Layer, RunConfig, SettingError, Settings, VERSION, sections};

/// The settings of a config file and its overrides, possibly over those of another run. They
/// remember where each value was set, for error messages.
#[derive(Clone, Debug)]
pub struct GivenSettings {
    /// Keys that were neither given nor inherited have the constant default of their type.
    pub config: RunConfig,
    layer: Layer,
    /// The values that were invalid on their own, and are left out of `config`.
    mistakes: Vec<SettingError>,
}

impl GivenSettings {
    /// The settings in the config file at `path`, if there is one, and in `overrides`.
    pub fn load(path: Option<&Path>, overrides: &[String]) -> Result<Self, Error> {
        Self::new(&Settings::read(path, overrides)?)
    }

    /// The `settings` of a request.
    pub fn new(settings: &Settings) -> Result<Self, Error> {
        let mut given = Self::from_settings(settings)?;
        // The file may be another run's, whose parent is not this one's.
        given.config.run.parent = None;
        Ok(given)
    }

    /// A config file need not state its version.
    pub(super) fn from_settings(settings: &Settings) -> Result<Self, Error> {
        let mut layer = settings.merged();
        OtherVersion::check(layer.take_version().unwrap_or(1), VERSION)
            .map_err(|versions| Error::OtherVersion { place: layer.place().into(), versions })?;
        Self::from_layer(layer)
    }

    /// The settings in `layer`.
    pub fn from_layer(layer: Layer) -> Result<Self, Error> {
        // A size stays in the layer, because it replaces those of a parent.
        let expanded = layer.clone().with_size_expanded();
        let mut mistakes = Vec::new();
        let table = sections::validate(&expanded, sections::RUN_SECTIONS, &mut mistakes);
        // Every entry was checked alone, so any remaining error concerns their combination.
        let mut config = RunConfig::deserialize(toml::Value::Table(table))
            .map_err(|e| Error::invalid_file(layer.place(), e.message().to_owned()))?;
        config.given = expanded.keys();
        Ok(Self { config, layer, mistakes })
    }

    /// These settings over those of `other`, which messages call `name`. Of its keys, only those
    /// that `takes` accepts are inherited.
    pub fn over(
        mut self,
        name: &str,
        other: &RunConfig,
        takes: impl Fn(&str) -> bool,
    ) -> Result<Self, Error> {
        self.layer.fill_from(Layer::from_value(name, other)?, takes);
        let mut layered = Self::from_layer(self.layer)?;
        layered.config.given = self.config.given;
        Ok(layered)
    }

    /// The complete and valid settings of a new run.
    pub fn derive(&self, context: &Context<'_>) -> Result<Derived, Error> {
        let mut errors = ValidationErrors::new();
        let derived = derive(self.config.clone(), context, &mut errors);
        self.check(&derived.config, errors)?;
        Ok(derived)
    }

    /// What `train` would derive on `hardware` for a run that starts from random weights. Values
    /// that depend on a dataset stay open if it cannot be read.
    pub fn preview(&self, hardware: Hardware) -> Result<Derived, Error> {
        let context = Context { hardware, ..Context::default() };
        let derived = self.derive(&context)?;
        let RunConfig { data, privacy, .. } = &derived.config;
        match privacy.is_on().then(|| Dataset::open(data).ok()).flatten() {
            Some(dataset) => self.derive(&Context { dataset: Some(&dataset), ..context }),
            None => Ok(derived),
        }
    }

    /// The valid settings of a run that exists already. Nothing is derived, but `train.tokens` is
    /// converted to steps, because a job script repeats it when the run resumes.
    pub fn into_existing(self) -> Result<RunConfig, Error> {
        let mut config = self.config.clone();
        let mut errors = ValidationErrors::new();
        errors.merge(token_budget(&config.train));
        let first = config.optim.first_step();
        if let Some(Some(steps)) = errors.merge(steps_for_tokens(&config, first, 1, 1)) {
            config.train.steps = steps;
        }
        config.train.tokens = None;
        self.check(&config, errors)?;
        Ok(config)
    }

    /// Validates `config`, and reports all errors at once, together with `errors`.
    fn check(&self, config: &RunConfig, mut errors: ValidationErrors) -> Result<(), Error> {
        errors.merge(config.parts().validate());
        let layer = self.layer.clone().with_size_expanded();
        let located = errors.iter().map(|e| layer.locate(&e.key, e.reason.clone()));
        let mistakes: Vec<_> = self.mistakes.iter().cloned().chain(located).collect();
        if mistakes.is_empty() { Ok(()) } else { Err(Error::Invalid(mistakes)) }
    }
}
