//! The `[metrics]` table of a config file.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[metrics]`: what a run logs in addition to `metrics.jsonl`, which is always written. It never
/// affects results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Whether to also write the metrics to a TensorBoard event file in the run directory
    /// (`tensorboard --logdir runs`).
    pub tensorboard: bool,
}
