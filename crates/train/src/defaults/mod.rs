//! The means to derive a default together with its reason, and the rules for `[optim]`.
//!
//! A rule computes a value from the values of other settings. Only [`Choices`] knows which keys
//! were given, and it uses that for one purpose: to leave those keys alone. So setting a key to the
//! value that it would get anyway changes nothing.

mod optimizer;
mod stage;

use std::collections::BTreeSet;

pub use optimizer::{
    Continued, OptimizerRules, OuterLoop, Weights, is_small_model, lower_lr_for_growth, shortness,
};
use serde::Serialize;

/// A default, and the reason for it.
#[derive(Clone, Debug)]
pub struct Choice<T> {
    value: T,
    reason: String,
    is_announced: bool,
}

impl<T> Choice<T> {
    /// `reason` is one or two whole sentences.
    pub fn new(value: T, reason: impl Into<String>) -> Self {
        Self { value, reason: reason.into(), is_announced: false }
    }

    /// A default that the run announces when it starts, because it could be a surprise. Every
    /// default that jumps at a threshold must be announced.
    pub fn announced(value: T, reason: impl Into<String>) -> Self {
        Self { value, reason: reason.into(), is_announced: true }
    }

    /// The same choice for an optional key.
    pub fn some(self) -> Choice<Option<T>> {
        Choice { value: Some(self.value), reason: self.reason, is_announced: self.is_announced }
    }
}

/// Why a setting has its value.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Explanation {
    /// The setting, such as `optim.lr`.
    pub key: &'static str,
    /// Its value.
    pub value: serde_json::Value,
    /// One or two whole sentences.
    pub reason: String,
    /// Whether a run prints this when it starts.
    pub is_announced: bool,
}

/// Applies defaults to the keys that were not given, and collects their reasons.
#[derive(Debug)]
pub struct Choices {
    given: BTreeSet<String>,
    explanations: Vec<Explanation>,
}

impl Choices {
    /// The keys in `given`, as `section.key`, keep their values.
    pub fn new(given: BTreeSet<String>) -> Self {
        Self { given, explanations: Vec::new() }
    }

    /// Makes `choice` the value of `key`, which is stored in `setting`, unless the key was given.
    /// The reason is recorded whenever the setting ends up with that value.
    pub fn apply<T: PartialEq + Serialize>(
        &mut self,
        key: &'static str,
        setting: &mut T,
        choice: Choice<T>,
    ) {
        let Choice { value, reason, is_announced } = choice;
        if self.given.contains(key) && *setting != value {
            return;
        }
        *setting = value;
        let value = serde_json::to_value(&*setting).unwrap_or_default();
        // A later rule replaces an earlier one.
        self.explanations.retain(|earlier| earlier.key != key);
        self.explanations.push(Explanation { key, value, reason, is_announced });
    }

    /// Drops the inherited value of `key`, for which this run has no use, unless the key was given.
    pub fn clear<T: Default>(&mut self, key: &str, setting: &mut T) {
        if !self.given.contains(key) {
            *setting = T::default();
        }
    }

    /// The reasons, in the order in which the defaults were derived.
    pub fn into_explanations(self) -> Vec<Explanation> {
        self.explanations
    }
}

/// Rounds to two significant digits, for readability.
fn two_digits(x: f64) -> f64 {
    format!("{x:.1e}").parse().unwrap_or(x)
}
