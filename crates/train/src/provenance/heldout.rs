//! The held-out loss that an export states.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The last evaluation of a run, on the held-out text of its last stage.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HeldOutLoss {
    /// In nats per token, to six decimals.
    pub loss: f64,
    /// The targets that it is the mean of.
    pub tokens: u64,
    /// It covers the first so many held-out sequences of each dataset,
    pub sequences: u64,
    /// without the passages that these entries of `data.seen` leave out.
    pub seen: BTreeSet<String>,
}

impl HeldOutLoss {
    /// Whether an evaluation with this `loss` over so many `tokens` is the stated one.
    pub fn is_confirmed_by(&self, loss: f64, tokens: u64) -> bool {
        tokens == self.tokens && (loss - self.loss).abs() <= 1e-6
    }
}
