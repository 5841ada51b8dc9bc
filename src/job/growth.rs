//! Model growth in a run: checks that the settings allow it, and grows the latest checkpoint.

use neuroshard_base::metrics::RunDir;
use neuroshard_data::Dataset;
use neuroshard_train::checkpoint::{Manifest, SavedCheckpoint};
use neuroshard_train::model::Dims;
use neuroshard_train::optim::Schedule;
use neuroshard_train::train::{GrowthConfig, Parent};
use neuroshard_train::{checkpoint, train};

use super::start::Start;
use super::{Error, plan_for};
use crate::config::RunConfig;

/// Whether the run of a checkpoint has already done the planned `growth`.
pub fn has_grown(manifest: &Manifest, growth: &GrowthConfig) -> bool {
    let Some(parent) = Parent::from_settings(&manifest.plan) else { return false };
    let dims: Result<Dims, _> = serde_json::from_value(manifest.model.clone());
    let has_its_shape = dims.is_ok_and(|dims| growth.dims(&dims).has_shape_of(&dims));
    let is_its_step = parent.step == growth.at_step || growth.when_flat > 0.0 && has_its_shape;
    parent.model.is_some() && is_its_step
}

/// Checks that a run with `done` steps has not passed the step of its planned growth.
pub fn check_growth_is_ahead(config: &RunConfig, done: u64) -> Result<(), Error> {
    let step = config.growth.at_step;
    if step == 0 || step >= done {
        return Ok(());
    }
    let reason = format!("{step}, but {done} steps are done; choose a later one");
    Err(Error::invalid("growth.at_step", reason))
}

/// Checks that the learning rate is not yet decaying for a model that grows after `done` steps.
pub fn check_growth(config: &RunConfig, done: u64) -> Result<(), Error> {
    let schedule = config.optim.schedule;
    let steps = config.train.steps;
    if !config.optim.is_decaying(done, steps) {
        return Ok(());
    }
    let reason = format!(
        "a grown model learns little once the learning rate decays, as it does with \
         optim.schedule={} after step {done} of {steps}; use {}enough train.steps to leave some at \
         the peak learning rate",
        schedule.name(),
        if schedule == Schedule::Wsd { "" } else { "--set optim.schedule=wsd, and " }
    );
    Err(Error::invalid("optim.schedule", reason))
}

/// Grows the run's checkpoint of `step` in place, to the model of `larger`.
pub fn grow_checkpoint(
    start: &Start,
    larger: &RunConfig,
    dataset: &Dataset,
    step: u64,
) -> Result<(), Error> {
    let checkpoints = RunDir::new(&larger.run.dir).checkpoints();
    let saved = SavedCheckpoint::open(&checkpoint::path_for_step(&checkpoints, step))?;
    let plan = plan_for(larger, dataset)?;
    let parent = Parent::new(saved.manifest(), &plan);
    let plan = plan.with_parent(parent);
    let text = start.config_text(larger)?;
    train::grow(&saved, &plan, &text, saved.attachments()?, &checkpoints)?;
    Ok(())
}
