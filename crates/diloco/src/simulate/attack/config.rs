//! An attack with its parameters.

use neuroshard_base::naming::named;
use neuroshard_base::validation::ValidationErrors;

use super::camouflage::{AttackPayload, Camouflage};
use super::stateless::Stateless;
use super::{Attack, AttackKind};

/// What Byzantine clusters send. docs/internals/simulated-attacks.md has the formulas, and the
/// default of each parameter.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    pub kind: AttackKind,
    pub strength: Option<f64>,
    /// What `camouflage` does to the weights.
    pub payload: Option<AttackPayload>,
}

impl Config {
    /// An attack with default parameters.
    pub fn from_kind(kind: AttackKind) -> Self {
        Self { kind, strength: None, payload: None }
    }

    /// Builds the attack.
    pub fn attack(&self) -> Box<dyn Attack> {
        let strength = |default: f64| self.strength.unwrap_or(default);
        let noise = |is_fixed| Stateless::Noise { strength: strength(1.0), is_fixed };
        match self.kind {
            AttackKind::SignFlip => Box::new(Stateless::Scaled(-strength(1.0))),
            AttackKind::Noise => Box::new(noise(false)),
            AttackKind::FixedDirection => Box::new(noise(true)),
            AttackKind::NormInflation => Box::new(Stateless::Scaled(strength(100.0))),
            AttackKind::Zero => Box::new(Stateless::Scaled(0.0)),
            AttackKind::Copy => Box::new(Stateless::Copy),
            AttackKind::Camouflage => Box::new(Camouflage {
                payload: self.payload.unwrap_or_default(),
                strength: strength(0.6),
            }),
            AttackKind::Wire => Box::new(Stateless::Garbage),
        }
    }

    /// Rejects parameters that are invalid, or that the attack does not use.
    pub fn validate(&self) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        let unused = |what| format!("{} has no {what}; leave it out", self.kind.name());
        if let Some(strength) = self.strength {
            errors.require(self.kind.has_strength(), &*named("attack"), unused("strength"));
            errors.require(strength.is_finite(), &*named("attack"), "the strength must be finite");
        }
        if self.payload.is_some() {
            errors.require(
                self.kind == AttackKind::Camouflage,
                &*named("attack"),
                unused("payload"),
            );
        }
        errors.into_result()
    }
}
