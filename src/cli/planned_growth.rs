//! Whether a run can grow where its settings say.

use std::path::Path;

use super::Failure;
use crate::checkpoint::Manifest;
use crate::config::RunConfig;
use crate::model::Dims;
use crate::model::Growth;
use crate::optim::Schedule;
use crate::train::GrowthConfig;
use crate::train::Parent;

/// Whether the run of a checkpoint has done the growth that its settings plan.
pub fn has_grown(manifest: &Manifest, growth: &GrowthConfig) -> bool {
    let Some(parent) = Parent::from_settings(&manifest.plan) else { return false };
    let dims: Result<Dims, _> = serde_json::from_value(manifest.model.clone());
    let has_its_shape = dims.is_ok_and(|dims| growth.dims(&dims).has_shape_of(&dims));
    let is_its_step = parent.step == growth.at_step || growth.when_flat > 0.0 && has_its_shape;
    parent.model.is_some() && is_its_step
}

/// Checks that a run that has done so many steps has not passed the growth that its settings plan.
pub fn check_growth_is_ahead(config: &RunConfig, done: u64) -> Result<(), Failure> {
    let step = config.growth.at_step;
    if step == 0 || step >= done {
        return Ok(());
    }
    Err(format!("growth.at_step: {step}, but {done} steps are done; choose a later one").into())
}

/// Checks that the model of a run can become a larger one after its step `done`.
pub fn check_growth(
    from: &Path,
    (then, now): (&Dims, &Dims),
    config: &RunConfig,
    done: u64,
) -> Result<(), Failure> {
    let shown = from.display();
    if let Err(what) = Growth::new(*then, *now, 0) {
        return Err(format!("{shown}: its model cannot grow to this one: {what}").into());
    }
    if config.optim.is_decaying(done, config.train.steps) {
        return Err(format!(
            "{shown}: a model learns little after a growth if the learning rate falls already, as it does \
             with optim.schedule={} after step {done} of {}; use {}train.steps that leave some with \
             the full rate",
            config.optim.schedule.name(),
            config.train.steps,
            if config.optim.schedule == Schedule::Wsd { "" } else { "--set optim.schedule=wsd, and " }
        )
        .into());
    }
    Ok(())
}
