//! The checkpoint that a run starts from, and the settings that the run inherits from it.

use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data::Dataset;
use neuroshard_formats::checkpoint::Manifest;
use neuroshard_model as model;
use neuroshard_model::optim::Schedule;
use neuroshard_model::{Dims, Growth};
use neuroshard_train::{Parent, PrivacyStatement};

use super::conversion::ParentModel;
use super::inputs::{FirstState, JobInputs, NewRun};
use super::model::run_of;
use super::request::Length;
use super::{Error, lora};
use crate::config::{GivenSettings, ParentRun, RunConfig, keys};

impl JobInputs {
    /// Makes `model` the first state, and layers `given` over its settings.
    pub(super) fn start_from(
        &mut self,
        model: ParentModel,
        given: GivenSettings,
    ) -> Result<NewRun, Error> {
        let ParentModel { path, manifest, context, origin, pretrained, conversion } = model;
        let (mut given, mut parent) = inherit(given, &path, &manifest, context)?;
        parent.precedes_tokens = matches!(self.request.length, Some(Length::Tokens(_)));
        given.config.run.parent = Some(origin);
        // An invalid model is reported later, together with all other errors.
        if let Ok(now) = given.config.model.dims() {
            given.config.model.lora_base = lora::base_hash(&path, &manifest, &parent.dims, &now)?;
        }
        self.state = FirstState::Parent(path, Box::new(manifest));
        self.pretrained = pretrained;
        self.conversion = conversion;
        Ok(NewRun { given, parent: Some(parent) })
    }

    /// Checks that the parent of a new run can become its model.
    pub(super) fn check_parent(&self) -> Result<(), Error> {
        let parent = self.new_run.as_ref().and_then(|run| run.parent.as_ref());
        let Some((parent, from)) = parent.zip(self.request.from.as_ref()) else { return Ok(()) };
        let now = self.config.model.dims()?;
        if !now.has_shape_of(&parent.dims) {
            Growth::new(parent.dims, now, 0).map_err(|why| {
                let from = from.display();
                Diagnostic::new(format!("{from}: its model cannot grow to this one: {why}"))
            })?;
            check_growth(&self.config, parent.step)?;
        }
        self.check_has_steps()?;
        if now.has_rope_of(&parent.dims) {
            warn_of_short_context(parent.context, self.config.train.seq_len);
        }
        Ok(())
    }

    /// Checks that a new run takes steps, and can follow the schedule that it begins.
    pub(super) fn check_schedule(&self) -> Result<(), Error> {
        let Some(done) = self.new_run.as_ref().map(|run| run.first_step()) else { return Ok(()) };
        self.check_has_steps()?;
        let RunConfig { train, optim, .. } = &self.config;
        if (1..done).contains(&train.stop_after) {
            let stop = train.stop_after;
            let reason = format!(
                "{stop}, but this setting counts the parent's {done} steps too; to stop {stop} \
                 steps later, use {}",
                done + stop
            );
            return Err(Error::invalid("train.stop_after", reason));
        }
        if optim.first_step() >= done {
            optim.check_schedule(train.steps)?;
        }
        Ok(())
    }
}

/// Layers `given` over the settings of the checkpoint in `path`, and describes that checkpoint.
fn inherit(
    given: GivenSettings,
    path: &Path,
    manifest: &Manifest,
    context: usize,
) -> Result<(GivenSettings, ParentRun), Error> {
    let (mut config, dims) = parent_settings(path, manifest)?;
    // Every size is inherited, so that a model keeps its head size when it grows wider.
    let model::Config { preset, recompute, .. } = config.model;
    config.model = model::Config { preset, recompute, ..model::Config::of_dims(&dims) };
    let given = given.over(&config_name(path), &config, keys::is_inherited)?;
    let data = &given.config.data;
    // The job reports a dataset that cannot be opened.
    let has_other_data = *data != config.data
        && Dataset::open(data)
            .is_ok_and(|it| manifest.plan.get("data") != Some(&it.hash().to_string()));
    let is_grown = Parent::from_settings(&manifest.plan).is_some_and(|it| it.model.is_some());
    let step = manifest.progress.step;
    Ok((
        given,
        ParentRun { config, dims, context, step, is_grown, has_other_data, precedes_tokens: false },
    ))
}

/// The settings and the sizes of the checkpoint in `path`, if anything may start from it.
pub fn parent_settings(path: &Path, manifest: &Manifest) -> Result<(RunConfig, Dims), Error> {
    let mut config = RunConfig::from_text(&config_name(path), &manifest.config, &[])?;
    if let Some(run) = run_of(path) {
        config.find_inputs(run);
    }
    if config.privacy.is_on() || PrivacyStatement::is_in(manifest) {
        return Err(Error::private_parent(path));
    }
    let dims: Dims = serde_json::from_value(manifest.model.clone())
        .map_err(|error| Error::invalid("model", format!("in {}: {error}", path.display())))?;
    Ok((config, dims))
}

/// What messages call the settings of the checkpoint in `path`.
pub fn config_name(path: &Path) -> String {
    format!("{} (its run config)", path.display())
}

/// Checks that the learning rate is not yet decaying for a model that grows after `done` steps.
fn check_growth(config: &RunConfig, done: u64) -> Result<(), Error> {
    let schedule = config.optim.schedule;
    let steps = config.train.steps;
    if !config.optim.is_decaying(done, steps) {
        return Ok(());
    }
    let reason = format!(
        "a grown model learns little once the learning rate decays, as it does with \
         optim.schedule={} after step {done} of {steps}; use {}enough {steps_option} to leave some \
         at the peak learning rate",
        schedule.name(),
        if schedule == Schedule::Wsd {
            String::new()
        } else {
            format!("{}, and ", named("optim.schedule").with("wsd"))
        },
        steps_option = named("steps")
    );
    Err(Error::invalid("optim.schedule", reason))
}

/// Warns if a model with this `context` length gets longer sequences, although its RoPE stays.
pub fn warn_of_short_context(context: usize, seq_len: usize) {
    if seq_len > context {
        tracing::warn!(
            "the model's context grows from {context} to {seq_len} tokens without new RoPE \
             scaling, so the later positions need more training; see \
             docs/train/import-and-export.md#longer-contexts"
        );
    }
}
