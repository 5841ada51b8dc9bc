//! `[privacy]`: the differential privacy settings.

use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::PrivacyUnit;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[privacy]`: differentially private run (DP-SGD), which protects each record or file.
/// docs/internals/privacy-accounting.md states the guarantee. Off unless `epsilon` or `noise` is
/// set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PrivacyConfig {
    /// The privacy budget of the whole run: 1 is strict, 8 is common. Default: what `noise` gives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epsilon: Option<f64>,
    /// The probability that the `epsilon` bound fails. It should be far below 1 / number of
    /// documents. Default: 1 / (10 * number of documents).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delta: Option<f64>,
    /// Clipping norm for the gradient of each sequence's mean loss. Default: 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clip: Option<f64>,
    /// Noise multiplier: the standard deviation of the noise, in units of `clip`. Default: what
    /// `epsilon` requires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub noise: Option<f64>,
    /// What the guarantee protects. Default: `"document"`. A stored run or federation without this
    /// key protects sequences.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<PrivacyUnit>,
}

impl PrivacyConfig {
    /// No differential privacy.
    pub const OFF: Self = Self { epsilon: None, delta: None, clip: None, noise: None, unit: None };

    /// Whether the run is private.
    pub fn is_on(&self) -> bool {
        self.epsilon.is_some() || self.noise.is_some()
    }

    /// Whether no key is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::OFF
    }

    /// The largest norm of a sequence's gradient.
    pub fn clip(&self) -> f64 {
        self.clip.unwrap_or(1.0)
    }

    /// What the guarantee protects.
    pub fn unit(&self) -> PrivacyUnit {
        self.unit.unwrap_or(PrivacyUnit::Sequence)
    }

    /// All that may be known about a text of this many `units`: their number, rounded up to two
    /// digits and to tens. The exact one would tell whether a document is among them.
    pub fn public_size(&self, units: u64) -> u64 {
        let units = units.max(1);
        match self.unit() {
            PrivacyUnit::Sequence => units,
            PrivacyUnit::Document => {
                let step = 10u64.pow(units.ilog10().max(2) - 1);
                units.div_ceil(step).saturating_mul(step)
            }
        }
    }

    /// The value of `delta` for a text of this many `units`.
    pub fn delta(&self, units: u64) -> f64 {
        self.delta.unwrap_or(0.1 / self.public_size(units) as f64)
    }

    /// The probability that a step of about `batch` sequences reads one of this many `units`.
    pub fn sampling_rate(&self, batch: usize, units: u64) -> f64 {
        (batch as f64 / self.public_size(units) as f64).min(1.0)
    }

    /// All errors in this table.
    pub fn validate(&self, train: &crate::Config) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        let mut check =
            |holds, key: &str, why: &str| errors.require(holds, format!("privacy.{key}"), why);
        let is_positive = |value: Option<f64>| value.is_none_or(|x| x > 0.0 && x.is_finite());
        check(is_positive(self.epsilon), "epsilon", "must be a number above 0");
        check(is_positive(self.noise), "noise", "must be a number above 0");
        check(is_positive(self.clip), "clip", "must be a number above 0");
        check(
            self.delta.is_none_or(|delta| delta > 0.0 && delta < 1.0),
            "delta",
            "must be a number between 0 and 1",
        );
        check(
            self.is_on() || self.is_empty(),
            "epsilon",
            "set the privacy budget, or set privacy.noise",
        );
        check(
            self.unit != Some(PrivacyUnit::Sequence),
            "unit",
            "would not protect a whole document; leave it out",
        );
        if !self.is_on() {
            return errors.into_result();
        }
        check(
            train.guard_deviations == 0.0,
            "epsilon",
            "loss-spike skipping sees gradients without noise; set train.guard_deviations = 0",
        );
        errors.into_result()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_rounded_number_of_documents_is_public() {
        let privacy = PrivacyConfig { unit: Some(PrivacyUnit::Document), ..PrivacyConfig::OFF };
        let sizes = [0, 9, 40, 41, 299, 301, 9_876_543].map(|units| privacy.public_size(units));
        assert_eq!(sizes, [10, 10, 40, 50, 300, 310, 9_900_000]);
        assert_eq!(PrivacyConfig::OFF.public_size(299), 299);
    }
}
