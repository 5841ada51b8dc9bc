//! The `[metrics]` table of a config file.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[metrics]`: what a run logs in addition to its steps and evaluations. It never affects
/// results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Whether to also write the metrics to a TensorBoard event file in the run directory
    /// (`tensorboard --logdir runs`).
    pub tensorboard: bool,
    /// Every this many steps, log the norms of each layer's weights, gradient and update. Such a
    /// step copies the weights to host memory, divided among the ranks. Default: never.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub norms_every: Option<u64>,
}
