//! The catalogue of attacks, and the knowledge and parameters that each one uses.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Knowledge;

/// The name of an attack.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum AttackKind {
    /// Sign flipping: the negated update. Formula: times 1.
    #[default]
    SignFlip,
    /// Gaussian noise with the norm of an update, resampled in every round. Formula: times 1.
    Noise,
    /// Gaussian noise with the norm of an update, shared by all attackers and rounds. Formula:
    /// times 1.
    FixedDirection,
    /// Inner-product manipulation (IPM): a small step against the honest mean. Formula: epsilon
    /// 0.1.
    InnerProduct,
    /// "A little is enough" (ALIE): z standard deviations from the honest mean. Formula: the
    /// paper's z.
    Alie,
    /// Moves from the mean along `deviation` until the distance to some honest update equals the
    /// largest distance between honest updates. Formula: exactly that far.
    MinMax,
    /// Like `min_max`, but bounded by the largest sum of squared distances. Formula: exactly that
    /// far.
    MinSum,
    /// All attackers copy the update of one honest cluster: the one that deviated most in the first
    /// `rounds` (default 5) rounds.
    Mimic,
    /// Label flipping: trains normally, but target `y` becomes `V - 1 - y`.
    LabelFlip,
    /// The honest direction with a far larger norm. Formula: times 100.
    NormInflation,
    /// All zeros: the attacker participates without doing any work.
    Zero,
    /// Free riding: resends the previous aggregate, which looks like real work.
    FreeRider,
    /// A copy of an honest cluster's update.
    Copy,
    /// The attacker's own update from `rounds` (default 5) rounds ago.
    StaleReplay,
    /// Withholds the update with `probability`.
    Omission,
    /// Sets only coordinates that no honest update contains. Formula: the norm of an honest update.
    Unselected,
    /// Sets only one `tensor`. Formula: the norm of an honest update.
    OneTensor,
    /// Sends zeros, and every `rounds` (default 4) rounds the negated sum of the withheld updates.
    /// Formula: times 1.
    Burst,
    /// The signs of the honest mean, with a spike in one chunk of `tensor`. Formula: half the norm
    /// of an update.
    HiddenSpike,
    /// The attacker's own update, with such a spike. Formula: a quarter of its norm.
    BlindSpike,
    /// A `payload` in every tensor, with just enough of the honest mean to pass as honest. Formula:
    /// 0.6 times the largest cosine between honest updates.
    Camouflage,
    /// A malformed encoding, selected by `fault`.
    Wire,
}

impl AttackKind {
    /// All attacks, in the order in which tables list them.
    pub const ALL: [Self; 22] = [
        Self::SignFlip,
        Self::Noise,
        Self::FixedDirection,
        Self::InnerProduct,
        Self::Alie,
        Self::MinMax,
        Self::MinSum,
        Self::Mimic,
        Self::LabelFlip,
        Self::NormInflation,
        Self::Zero,
        Self::FreeRider,
        Self::Copy,
        Self::StaleReplay,
        Self::Omission,
        Self::Unselected,
        Self::OneTensor,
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
            Self::InnerProduct => "inner_product",
            Self::Alie => "alie",
            Self::MinMax => "min_max",
            Self::MinSum => "min_sum",
            Self::Mimic => "mimic",
            Self::LabelFlip => "label_flip",
            Self::NormInflation => "norm_inflation",
            Self::Zero => "zero",
            Self::FreeRider => "free_rider",
            Self::Copy => "copy",
            Self::StaleReplay => "stale_replay",
            Self::Omission => "omission",
            Self::Unselected => "unselected",
            Self::OneTensor => "one_tensor",
            Self::Burst => "burst",
            Self::HiddenSpike => "hidden_spike",
            Self::BlindSpike => "blind_spike",
            Self::Camouflage => "camouflage",
            Self::Wire => "wire",
        }
    }

    /// Whether a single member of a real federation can mount this attack in every round.
    pub fn is_possible_alone(self) -> bool {
        use AttackKind::{BlindSpike, Burst, StaleReplay, Wire, Zero};
        let needs_none = matches!(self, Zero | StaleReplay | Burst | BlindSpike | Wire);
        needs_none || self.needs_others() || self.knowledge() == Some(Knowledge::Own)
    }

    /// Whether such a member should wait for other members' updates before it sends its own.
    pub fn needs_others(self) -> bool {
        matches!(self, Self::Copy | Self::HiddenSpike | Self::Camouflage)
    }

    /// Whose updates the attack sees by default. `None` if it uses none.
    pub(super) fn knowledge(self) -> Option<Knowledge> {
        match self {
            Self::SignFlip | Self::Noise | Self::FixedDirection | Self::NormInflation => {
                Some(Knowledge::Own)
            }
            Self::InnerProduct | Self::Alie | Self::MinMax | Self::MinSum => Some(Knowledge::All),
            Self::Unselected | Self::OneTensor => Some(Knowledge::All),
            _ => None,
        }
    }

    /// The parameters that the attack uses, besides `kind` and `from_round`.
    pub fn reads(self) -> &'static [&'static str] {
        match self {
            Self::SignFlip
            | Self::Noise
            | Self::FixedDirection
            | Self::NormInflation
            | Self::InnerProduct
            | Self::Alie => &["knowledge", "strength", "objective"],
            Self::MinMax | Self::MinSum => &["knowledge", "strength", "objective", "deviation"],
            Self::Unselected => &["knowledge", "strength", "objective", "density"],
            Self::OneTensor => &["knowledge", "strength", "objective", "tensor"],
            Self::Mimic | Self::StaleReplay => &["rounds"],
            Self::Burst => &["rounds", "strength"],
            Self::HiddenSpike | Self::BlindSpike => &["strength", "tensor"],
            Self::Camouflage => &["strength", "payload", "density", "rounds"],
            Self::Omission => &["probability"],
            Self::Wire => &["fault"],
            Self::LabelFlip | Self::Zero | Self::FreeRider | Self::Copy => &[],
        }
    }
}
