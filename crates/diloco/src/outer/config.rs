//! The `[outer]` table.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[outer]`: the schedule and optimizer of DiLoCo's outer loop. The optimizer is SGD with Nesterov
/// momentum.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Inner steps of a round (H), 1 or more. `federation create` derives it from the budget, the
    /// model and the link (docs/internals/cost-model.md).
    pub inner_steps: u64,
    /// Outer learning rate.
    pub lr: f64,
    /// Outer momentum, below 1. With 0, snapshots are half as large. Default: up to 0.95, chosen in
    /// every round from its number of updates and its position in the run, so it follows
    /// amendments (docs/internals/default-hyperparameters.md).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub momentum: Option<f64>,
    /// Inner steps (tau) between an update and its outer step, so that transfers overlap with
    /// training. They count toward the next update. Below `inner_steps`. `federation create`
    /// derives it from the link.
    pub overlap_steps: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self { inner_steps: 50, lr: 1.0, momentum: None, overlap_steps: 0 }
    }
}
