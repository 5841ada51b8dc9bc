//! The `[toy]` table.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::ValidationErrors;

/// `[toy]`: optimizes a small function by plain gradient descent instead of training a model, to
/// test the protocol in seconds instead of hours. Requires `scenario.objective = "toy"`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Toy {
    /// The function.
    pub kind: ToyKind,
    /// Number of parameters, 1 to 1048576.
    pub parameters: usize,
    /// Number of tensors that the parameters are split into, 1 to 64. Fragments consist of whole
    /// tensors.
    pub tensors: usize,
    /// Condition number of `quadratic`; 1 or more.
    pub condition: f64,
    /// Standard deviation of the gradient noise in an inner step, averaged over the parameters.
    pub noise: f64,
    /// Data heterogeneity: the standard deviation of the clusters' optima (or true weights) around
    /// the common one.
    pub spread: f64,
    /// Inner learning rate.
    pub lr: f64,
}

/// The function.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ToyKind {
    /// Half the squared distance from an optimum, with a different curvature in each direction.
    #[default]
    Quadratic,
    /// Logistic regression on random examples, labelled by hidden true weights.
    Logistic,
}

impl Default for Toy {
    fn default() -> Self {
        Self {
            kind: ToyKind::default(),
            parameters: 256,
            tensors: 2,
            condition: 10.0,
            noise: 0.1,
            spread: 0.1,
            lr: 0.1,
        }
    }
}

impl Toy {
    /// Errors in the table.
    pub(super) fn validate(&self) -> Result<(), ValidationErrors> {
        let rules = [
            ((1..=1 << 20).contains(&self.parameters), "parameters", "1 to 1048576"),
            (
                (1..=64.min(self.parameters.max(1))).contains(&self.tensors),
                "tensors",
                "must be 1 to 64, and at most toy.parameters",
            ),
            ((1.0..=1e6).contains(&self.condition), "condition", "1 to 1e6"),
            ((0.0..=1e6).contains(&self.noise), "noise", "0 to 1e6"),
            ((0.0..=1e6).contains(&self.spread), "spread", "0 to 1e6"),
            (self.lr > 0.0 && self.lr <= 1e6, "lr", "must be above 0 and at most 1e6"),
        ];
        let mut errors = ValidationErrors::new();
        for (holds, key, reason) in rules {
            errors.require(holds, format!("toy.{key}"), reason);
        }
        errors.into_result()
    }
}
