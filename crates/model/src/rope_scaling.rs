//! RoPE scaling: lowers the rotary frequencies, so that a model reads longer sequences.

use std::f64::consts::TAU;

use neuroshard_base::validation::ValidationErrors;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::config::{Config, Dims};

/// The kinds of RoPE scaling.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RopeType {
    /// Scales all frequencies.
    Linear,
    /// Scales the low frequencies, as Llama 3.1 does.
    Llama3,
    /// Scales the low frequencies, and sharpens attention.
    Yarn,
}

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
    /// YaRN (Peng et al. 2023, arXiv:2309.00071).
    Yarn(Yarn),
}

/// The parameters of YaRN, with the names and the meaning that they have in transformers.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Yarn {
    /// Low frequencies are divided by this.
    pub factor: f64,
    /// The context length before the scaling.
    #[serde(rename = "original_max_position_embeddings")]
    pub original_positions: usize,
    /// With fewer turns in the original context, a frequency is low.
    pub beta_slow: f64,
    /// With more turns, a frequency is unchanged.
    pub beta_fast: f64,
    /// Multiplies queries and keys. `None`: `1 + 0.1 ln(factor)`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attention_factor: Option<f64>,
    /// Whether the ramp between the two kinds of frequencies begins and ends at whole pairs.
    pub truncate: bool,
}

impl Yarn {
    /// YaRN with the paper's defaults.
    pub fn new(factor: f64, original_positions: usize) -> Self {
        Self {
            factor,
            original_positions,
            beta_slow: 1.0,
            beta_fast: 32.0,
            attention_factor: None,
            truncate: true,
        }
    }

    /// The paper's attention factor if `mscale` is 1. DeepSeek introduced other values.
    pub fn magnitude(factor: f64, mscale: f64) -> f64 {
        0.1 * mscale * libm::log(factor) + 1.0
    }

    /// The last pair of a head that is unchanged, and the first that is scaled fully.
    pub fn ramp(self, dims: &Dims) -> [f64; 2] {
        let d = dims.head_dim as f64;
        let [mut first, mut last] = [self.beta_fast, self.beta_slow].map(|turns| {
            let inverse_frequency = self.original_positions as f64 / (turns * TAU);
            d * libm::log(inverse_frequency) / (2.0 * libm::log(dims.rope_base))
        });
        if self.truncate {
            first = first.floor();
            last = last.ceil();
        }
        // A head has only D/2 pairs, but published models were trained with this bound.
        let last = last.min(d - 1.0);
        let first = first.max(0.0);
        [first, if first == last { last + 0.001 } else { last }]
    }
}

impl RopeScaling {
    /// The largest divisor of a frequency.
    pub fn factor(self) -> f64 {
        let (Self::Linear { factor }
        | Self::Llama3 { factor, .. }
        | Self::Yarn(Yarn { factor, .. })) = self;
        factor
    }

    /// The keys of `[model]` that describe it. All others are unset.
    pub(super) fn to_config(self) -> Config {
        let linear = Config { rope_factor: Some(self.factor()), ..Config::default() };
        match self {
            Self::Linear { .. } => linear,
            Self::Llama3 { low_freq_factor, high_freq_factor, original_positions, .. } => Config {
                rope_original_positions: Some(original_positions),
                rope_low_freq_factor: Some(low_freq_factor),
                rope_high_freq_factor: Some(high_freq_factor),
                ..linear
            },
            Self::Yarn(yarn) => Config {
                rope_type: Some(RopeType::Yarn),
                rope_original_positions: Some(yarn.original_positions),
                rope_low_freq_factor: Some(yarn.beta_slow),
                rope_high_freq_factor: Some(yarn.beta_fast),
                rope_attention_factor: yarn.attention_factor,
                rope_truncate: Some(yarn.truncate),
                ..linear
            },
        }
    }

    /// Its part of [`Dims::option_words`].
    pub(super) fn words(self) -> Vec<u64> {
        match self {
            Self::Linear { factor } => vec![1, factor.to_bits()],
            Self::Llama3 { factor, low_freq_factor, high_freq_factor, original_positions } => {
                let factors = [factor, low_freq_factor, high_freq_factor].map(f64::to_bits);
                [&[2, original_positions as u64][..], &factors].concat()
            }
            Self::Yarn(yarn) => {
                let attention = yarn.attention_factor.unwrap_or(0.0);
                let factors = [yarn.factor, yarn.beta_slow, yarn.beta_fast, attention];
                let integers = [8, yarn.original_positions as u64, u64::from(yarn.truncate)];
                [&integers[..], &factors.map(f64::to_bits)].concat()
            }
        }
    }

    pub(super) fn validate(self, errors: &mut ValidationErrors) {
        let mut require = |key: &str, value: f64, is_valid: bool, bound: &str| {
            if !(value.is_finite() && is_valid) {
                errors.push(format!("model.rope_{key}"), format!("{value} is not {bound}"));
            }
        };
        require("factor", self.factor(), self.factor() >= 1.0, "at least 1");
        let keys = self.to_config();
        if let Some((low, high)) = keys.rope_low_freq_factor.zip(keys.rope_high_freq_factor) {
            require("low_freq_factor", low, low >= 1e-9, "a positive number of at least 1e-9");
            let is_ordered = high > low || high == low && matches!(self, Self::Yarn(_));
            let bound = format!("between the low factor, {low}, and 1e9");
            require("high_freq_factor", high, is_ordered && high <= 1e9, &bound);
        }
        if let Some(factor) = keys.rope_attention_factor {
            require("attention_factor", factor, factor > 0.0 && factor <= 100.0, "in (0, 100]");
        }
        if let Some(positions) = keys.rope_original_positions {
            errors.require_within("model.rope_original_positions", positions, 1..=1 << 30);
        }
    }
}

impl Config {
    /// The same model with none of the keys of RoPE scaling.
    pub fn without_rope_scaling(&self) -> Self {
        Self {
            rope_type: None,
            rope_factor: None,
            rope_original_positions: None,
            rope_low_freq_factor: None,
            rope_high_freq_factor: None,
            rope_attention_factor: None,
            rope_truncate: None,
            ..self.clone()
        }
    }

    pub(super) fn rope_scaling(&self) -> Result<Option<RopeScaling>, ValidationErrors> {
        if *self == self.without_rope_scaling() {
            return Ok(None);
        }
        let missing =
            |key| ValidationErrors::single(key, "is missing; the other RoPE scaling keys need it");
        let wrong_type = |why| Err(ValidationErrors::single("model.rope_type", why));
        let factor = self.rope_factor.ok_or_else(|| missing("model.rope_factor"))?;
        let low = self.rope_low_freq_factor;
        let high = self.rope_high_freq_factor;
        let positions =
            self.rope_original_positions.ok_or_else(|| missing("model.rope_original_positions"));
        let has_ramp = positions.is_ok() || low.or(high).is_some();
        Ok(Some(match self.rope_type {
            Some(RopeType::Yarn) => {
                let usual = Yarn::new(factor, positions?);
                RopeScaling::Yarn(Yarn {
                    beta_slow: low.unwrap_or(usual.beta_slow),
                    beta_fast: high.unwrap_or(usual.beta_fast),
                    attention_factor: self.rope_attention_factor,
                    truncate: self.rope_truncate.unwrap_or(usual.truncate),
                    ..usual
                })
            }
            _ if self.rope_attention_factor.is_some() || self.rope_truncate.is_some() => {
                return wrong_type("must be yarn for rope_attention_factor and rope_truncate");
            }
            None | Some(RopeType::Linear) if !has_ramp => RopeScaling::Linear { factor },
            Some(RopeType::Linear) => return wrong_type("linear takes only model.rope_factor"),
            None | Some(RopeType::Llama3) => RopeScaling::Llama3 {
                factor,
                low_freq_factor: low.unwrap_or(1.0),
                high_freq_factor: high.unwrap_or(4.0),
                original_positions: positions?,
            },
        }))
    }
}

impl Dims {
    /// The angle per position of pair `i` of a head, in radians, with scaling; see
    /// docs/internals/arithmetic.md, section 6.
    pub fn rope_frequency(&self, i: usize) -> f64 {
        let frequency = libm::pow(self.rope_base, -((2 * i) as f64) / self.head_dim as f64);
        let Some(scaling) = self.rope_scaling else { return frequency };
        let lowered = frequency / scaling.factor();
        let kept = match scaling {
            RopeScaling::Linear { .. } => return lowered,
            RopeScaling::Llama3 {
                low_freq_factor, high_freq_factor, original_positions, ..
            } => {
                let turns = original_positions as f64 * frequency / TAU;
                (turns - low_freq_factor) / (high_freq_factor - low_freq_factor)
            }
            RopeScaling::Yarn(yarn) => {
                let [first, last] = yarn.ramp(self);
                1.0 - (i as f64 - first) / (last - first)
            }
        };
        let kept = kept.clamp(0.0, 1.0);
        (1.0 - kept) * lowered + kept * frequency
    }

    /// What RoPE multiplies queries and keys by. It is 1 except with YaRN.
    #[doc(hidden)]
    pub fn rope_attention_factor(&self) -> f64 {
        let Some(RopeScaling::Yarn(yarn)) = self.rope_scaling else { return 1.0 };
        yarn.attention_factor.unwrap_or_else(|| Yarn::magnitude(yarn.factor, 1.0))
    }

    /// Whether both models encode positions in the same way.
    pub fn has_rope_of(&self, other: &Self) -> bool {
        self.rope_base == other.rope_base && self.rope_scaling == other.rope_scaling
    }
}
