//! The `[outer]` table.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[outer]`: the schedule and optimizer of DiLoCo's outer loop. Unset values take the published
/// defaults for the round length, the number of clusters and the codec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Inner steps of a round (H), 1 or more.
    pub inner_steps: u64,
    /// The outer optimizer. Default: `"sgd"` for sparse updates (`codec.kind = "top_k"`) and for
    /// rounds below 30 inner steps, else `"nesterov"`. If `momentum` is set: `"sgd"` if it is 0,
    /// else `"nesterov"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub optimizer: Option<Optimizer>,
    /// Outer learning rate. Default: 1 for sparse updates and for rounds below 30 inner steps, else
    /// 0.4 to 0.8. For Muon in such short rounds, `genesis new` writes the fourth root of the
    /// number of members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lr: Option<f64>,
    /// Outer momentum, below 1. Default: 0 for `"sgd"`, else 0.9.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub momentum: Option<f64>,
    /// Decay of the error-feedback residual before it is added to the next update; 0 to 1.
    pub residual_decay: f64,
    /// Inner steps (tau) between an update and its outer step, so that transfers overlap with
    /// training. The local weights then move halfway to the outer ones. Below `inner_steps`. For
    /// rounds of 30 steps or more, `genesis new` writes a tenth of that, or with `--mbit` enough
    /// for the transfers, unless the model may grow.
    pub overlap_steps: u64,
    /// Inner steps over which AdamW's learning rate rises linearly at the start of a span, when its
    /// moments have been reset. `genesis new` limits the default to a fifth of a span. 0: no ramp.
    pub restart_ramp_steps: u64,
}

/// The outer optimizer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Optimizer {
    /// Nesterov momentum, in PyTorch's form.
    Nesterov,
    /// Momentum.
    HeavyBall,
    /// No momentum.
    Sgd,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            inner_steps: 50,
            optimizer: None,
            lr: None,
            momentum: None,
            residual_decay: 0.95,
            overlap_steps: 0,
            restart_ramp_steps: 40,
        }
    }
}
