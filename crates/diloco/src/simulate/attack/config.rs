//! The `attack` table of a group of Byzantine clusters.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::burst::Burst;
use super::camouflage::{AttackPayload, Camouflage};
use super::replay::Replay;
use super::spike::Spike;
use super::stateless::Stateless;
use super::{Attack, AttackKind};
use crate::validation::ValidationErrors;

/// The behaviour of a group of Byzantine clusters. docs/ATTACKERS.md has formulas and sources.
/// Setting a key that the attack does not use is an error.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The attack.
    pub kind: AttackKind,
    /// Attack strength. Default: depends on the attack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strength: Option<f64>,
    /// A number of rounds, 1 to 1000, whose meaning depends on the attack. Default: depends on the
    /// attack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rounds: Option<u64>,
    /// In (0, 1]: the fraction of each tensor's chunks that `camouflage` sets. Default: `1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub density: Option<f64>,
    /// What `camouflage` does to the weights. Default: `"shift"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<AttackPayload>,
}

impl Config {
    /// An attack with default parameters.
    pub fn from_kind(kind: AttackKind) -> Self {
        Self { kind, ..Self::default() }
    }

    /// Builds the attack that a valid table describes.
    pub fn attack(&self) -> Box<dyn Attack> {
        let rounds = |default| self.rounds.unwrap_or(default);
        let strength = |default: f64| self.strength.unwrap_or(default);
        let noise = |is_fixed| Stateless::Noise { strength: strength(1.0), is_fixed };
        match self.kind {
            AttackKind::SignFlip => Box::new(Stateless::Scaled(-strength(1.0))),
            AttackKind::Noise => Box::new(noise(false)),
            AttackKind::FixedDirection => Box::new(noise(true)),
            AttackKind::NormInflation => Box::new(Stateless::Scaled(strength(100.0))),
            AttackKind::Zero => Box::new(Stateless::Scaled(0.0)),
            AttackKind::Copy => Box::new(Stateless::Copy),
            AttackKind::StaleReplay => Box::new(Replay::new(rounds(5))),
            AttackKind::Burst => Box::new(Burst::new(rounds(4), strength(1.0))),
            AttackKind::HiddenSpike => Box::new(Spike { is_blind: false, strength: strength(0.5) }),
            AttackKind::BlindSpike => Box::new(Spike { is_blind: true, strength: strength(0.25) }),
            AttackKind::Camouflage => Box::new(Camouflage {
                payload: self.payload.unwrap_or_default(),
                strength: strength(0.6),
                density: self.density.unwrap_or(1.0),
                rounds: rounds(3),
            }),
            AttackKind::Wire => Box::new(Stateless::Garbage),
        }
    }

    /// Errors in the table of group `group`.
    pub fn validate(&self, group: usize) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        let key = |field| format!("clusters.{group}.attack.{field}");
        for (field, is_set) in [
            ("strength", self.strength.is_some()),
            ("rounds", self.rounds.is_some()),
            ("density", self.density.is_some()),
            ("payload", self.payload.is_some()),
        ] {
            let why = format!("{} does not use it; remove it", self.kind.name());
            errors.require(!is_set || self.kind.reads().contains(&field), key(field), why);
        }
        errors.require(self.strength.is_none_or(f64::is_finite), key("strength"), "must be finite");
        errors.require_within(key("rounds"), self.rounds.unwrap_or(1), 1..=1000);
        let is_fraction = self.density.is_none_or(|density| density > 0.0 && density <= 1.0);
        errors.require(is_fraction, key("density"), "must be above 0 and at most 1");
        errors.into_result()
    }
}
