//! `[growth]`: when a run's model grows, and to what size.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::model::{Dims, Growth};
use crate::optim::Schedule;
use crate::validation::ValidationErrors;
use crate::{model, optim};

/// `[growth]`: grows the model during the run. docs/GROWTH.md describes what is preserved.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct GrowthConfig {
    /// Grow after this step, at which the learning rate must still be constant; 0: never.
    pub at_step: u64,
    /// Grow earlier at a loss plateau: as soon as the training loss falls by less than this
    /// fraction from one window of steps to the next, such as 0.01; below 1. 0: only at `at_step`.
    /// The model never grows once the learning rate decays.
    pub when_flat: f64,
    /// Steps per window of `when_flat`; 1 or more. The first window starts after the warm-up.
    pub flat_steps: u64,
    /// `model.layers` from then on. Default: as before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to_layers: Option<usize>,
    /// `model.ffn` from then on. Default: as before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to_ffn: Option<usize>,
    /// `model.heads` from then on. Default: as before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to_heads: Option<usize>,
    /// `model.kv_heads` from then on. Default: as before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to_kv_heads: Option<usize>,
    /// `model.width` from then on. Default: as before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to_width: Option<usize>,
}

impl Default for GrowthConfig {
    fn default() -> Self {
        Self {
            at_step: 0,
            when_flat: 0.0,
            flat_steps: 100,
            to_layers: None,
            to_ffn: None,
            to_heads: None,
            to_kv_heads: None,
            to_width: None,
        }
    }
}

impl GrowthConfig {
    /// Whether the model may grow.
    pub fn is_planned(&self) -> bool {
        self.at_step > 0 || self.when_flat > 0.0
    }

    /// The dimensions after the growth of a model that has `dims` before.
    pub fn dims(&self, dims: &Dims) -> Dims {
        let width = self.to_width.unwrap_or(dims.width);
        let norm_eps =
            if width > dims.width { Growth::norm_eps(dims, width) } else { dims.norm_eps };
        Dims {
            layers: self.to_layers.unwrap_or(dims.layers),
            ffn: self.to_ffn.unwrap_or(dims.ffn),
            heads: self.to_heads.unwrap_or(dims.heads),
            kv_heads: self.to_kv_heads.unwrap_or(dims.kv_heads),
            width,
            norm_eps,
            ..*dims
        }
    }

    /// The table `[model]` after the growth.
    pub fn model(&self, model: &model::Config) -> Result<model::Config, ValidationErrors> {
        let dims = self.dims(&model.dims()?);
        Ok(model::Config { recompute: model.recompute, ..model::Config::of_dims(&dims) })
    }

    /// All errors in this table for a run of `steps` steps.
    pub fn validate(
        &self,
        model: &model::Config,
        optim: &optim::Config,
        steps: u64,
    ) -> Result<(), ValidationErrors> {
        let extents = [self.to_layers, self.to_ffn, self.to_heads, self.to_kv_heads, self.to_width];
        let is_given = extents.iter().any(Option::is_some);
        let Ok(dims) = model.dims() else { return Ok(()) };
        self.validate_flat(optim, steps)?;
        let mut errors = ValidationErrors::new();
        if !self.is_planned() {
            if is_given {
                errors.push("growth.at_step", "set the step after which the model grows");
            }
            return errors.into_result();
        }
        if !is_given {
            let key = if self.at_step > 0 { "at_step" } else { "when_flat" };
            errors.push(format!("growth.{key}"), "set what grows, such as growth.to_layers");
        }
        if self.at_step >= steps {
            errors.push("growth.at_step", format!("there are only {steps} steps"));
        } else if self.at_step > 0 && optim.is_decaying(self.at_step, steps) {
            errors.push(
                "growth.at_step",
                format!(
                    "after step {} the learning rate is already decaying, and new layers would \
                     learn little; grow earlier{}",
                    self.at_step,
                    or_wsd(optim)
                ),
            );
        }
        for error in Growth::new(dims, self.dims(&dims), 0).err().unwrap_or_default().iter() {
            errors.push(error.key.replacen("model.", "growth.to_", 1), &error.reason);
        }
        errors.into_result()
    }

    /// Errors in `when_flat` and `flat_steps`.
    fn validate_flat(&self, optim: &optim::Config, steps: u64) -> Result<(), ValidationErrors> {
        let (part, window) = (self.when_flat, self.flat_steps);
        let mut errors = ValidationErrors::new();
        if !(0.0..1.0).contains(&part) {
            errors.push(
                "growth.when_flat",
                format!("{part} is not a fraction of the loss from 0 to below 1"),
            );
        }
        if window == 0 {
            errors.push("growth.flat_steps", "0 steps have no mean loss; give at least 1");
        }
        let constant = optim.constant_steps(steps);
        let needed = window.saturating_mul(2);
        if part > 0.0 && errors.is_empty() && constant.end - constant.start <= needed {
            errors.push("growth.when_flat", format!(
                "it needs more than {needed} steps (2 growth.flat_steps) with a constant learning \
                 rate, and there are {}; use fewer growth.flat_steps{}",
                constant.end - constant.start,
                or_wsd(optim)
            ));
        }
        errors.into_result()
    }
}

/// The other remedy, where the schedule is not yet the one with the longest constant learning rate.
fn or_wsd(optim: &optim::Config) -> &'static str {
    match optim.schedule {
        Schedule::Wsd => "",
        Schedule::Linear => {
            " with optim.schedule = \"wsd\"; a run that has started can switch to it with \
             `train NEW --from RUN`"
        }
        _ => ", or set optim.schedule = \"wsd\"",
    }
}
