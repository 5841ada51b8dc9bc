//! The catalogue of attacks, and the parameters that each one uses.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The name of an attack.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum AttackKind {
    /// Sign flipping: the negated update.
    #[default]
    SignFlip,
    /// Gaussian noise with the norm of an update, resampled in every round.
    Noise,
    /// Gaussian noise with the norm of an update, shared by all attackers and rounds.
    FixedDirection,
    /// The honest direction with a far larger norm.
    NormInflation,
    /// All zeros: the attacker participates without doing any work.
    Zero,
    /// A copy of an honest cluster's update.
    Copy,
    /// The attacker's own update from `rounds` (default 5) rounds ago.
    StaleReplay,
    /// Sends zeros, and every `rounds` (default 4) rounds the negated sum of the withheld updates.
    Burst,
    /// The signs of the honest mean, with a spike in the final norm.
    HiddenSpike,
    /// The attacker's own update, with such a spike.
    BlindSpike,
    /// A `payload` in every tensor, with just enough of the honest mean to pass as honest.
    Camouflage,
    /// Random bytes in place of an encoded update.
    Wire,
}

impl AttackKind {
    /// All attacks, in the order in which tables list them.
    pub const ALL: [Self; 12] = [
        Self::SignFlip,
        Self::Noise,
        Self::FixedDirection,
        Self::NormInflation,
        Self::Zero,
        Self::Copy,
        Self::StaleReplay,
        Self::Burst,
        Self::HiddenSpike,
        Self::BlindSpike,
        Self::Camouflage,
        Self::Wire,
    ];

    /// The name in a scenario file.
    pub fn name(self) -> &'static str {
        match self {
            Self::SignFlip => "sign_flip",
            Self::Noise => "noise",
            Self::FixedDirection => "fixed_direction",
            Self::NormInflation => "norm_inflation",
            Self::Zero => "zero",
            Self::Copy => "copy",
            Self::StaleReplay => "stale_replay",
            Self::Burst => "burst",
            Self::HiddenSpike => "hidden_spike",
            Self::BlindSpike => "blind_spike",
            Self::Camouflage => "camouflage",
            Self::Wire => "wire",
        }
    }

    /// Whether the attacker must wait for other members' updates before it sends its own.
    pub fn needs_others(self) -> bool {
        matches!(self, Self::Copy | Self::HiddenSpike | Self::Camouflage)
    }

    /// The parameters that the attack uses, besides `kind`.
    pub fn reads(self) -> &'static [&'static str] {
        match self {
            Self::Zero | Self::Copy | Self::Wire => &[],
            Self::StaleReplay => &["rounds"],
            Self::Burst => &["rounds", "strength"],
            Self::Camouflage => &["strength", "payload", "density", "rounds"],
            _ => &["strength"],
        }
    }
}
