//! RoPE scaling: lowers the rotary frequencies, so that a model reads longer sequences.

use serde::{Deserialize, Serialize};

use super::config::Dims;
use crate::validation::ValidationErrors;

/// How the rotary frequencies are scaled. Serialized as `rope_scaling` of transformers.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "rope_type", rename_all = "lowercase", deny_unknown_fields)]
pub enum RopeScaling {
    /// Position interpolation (Chen et al. 2023, arXiv:2306.15595).
    Linear {
        /// Every frequency is divided by this.
        factor: f64,
    },
    /// As in Llama 3.1: by the number of turns that a pair makes in the original context.
    Llama3 {
        /// Low frequencies are divided by this.
        factor: f64,
        /// With fewer turns, a frequency is low.
        low_freq_factor: f64,
        /// With more turns, a frequency is unchanged. Those in between are interpolated.
        high_freq_factor: f64,
        /// The context length before the scaling.
        #[serde(rename = "original_max_position_embeddings")]
        original_positions: usize,
    },
}

impl RopeScaling {
    /// The largest divisor of a frequency.
    pub fn factor(self) -> f64 {
        let (Self::Linear { factor } | Self::Llama3 { factor, .. }) = self;
        factor
    }

    /// The scaled `frequency`; see docs/ARITHMETIC.md, section 6.
    pub fn apply(self, frequency: f64) -> f64 {
        let lowered = frequency / self.factor();
        let Self::Llama3 {
            low_freq_factor: low, high_freq_factor: high, original_positions, ..
        } = self
        else {
            return lowered;
        };
        let turns = original_positions as f64 * frequency / std::f64::consts::TAU;
        let kept = ((turns - low) / (high - low)).clamp(0.0, 1.0);
        (1.0 - kept) * lowered + kept * frequency
    }

    pub(super) fn validate(self, errors: &mut ValidationErrors) {
        let mut require = |key: &str, value: f64, is_valid: bool, bound: &str| {
            if !(value.is_finite() && is_valid) {
                errors.push(format!("model.rope_{key}"), format!("{value} is not {bound}"));
            }
        };
        require("factor", self.factor(), self.factor() >= 1.0, "at least 1");
        if let Self::Llama3 {
            low_freq_factor: low,
            high_freq_factor: high,
            original_positions,
            ..
        } = self
        {
            require("low_freq_factor", low, low > 0.0, "a positive number");
            require("high_freq_factor", high, high > low, &format!("above the low factor, {low}"));
            errors.require_within("model.rope_original_positions", original_positions, 1..=1 << 30);
        }
    }
}

impl Dims {
    /// The angle per position of pair `i` of a head, in radians, with scaling.
    pub fn rope_frequency(&self, i: usize) -> f64 {
        let frequency = libm::pow(self.rope_base, -((2 * i) as f64) / self.head_dim as f64);
        self.rope_scaling.map_or(frequency, |scaling| scaling.apply(frequency))
    }
}
