//! The catalogue of attacks.

/// The name of an attack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttackKind {
    /// Sign flipping: the negated update.
    SignFlip,
    /// Gaussian noise with the norm of an update, resampled in every round.
    Noise,
    /// Gaussian noise with the norm of an update, shared by all cheaters and rounds.
    FixedDirection,
    /// The honest direction with a far larger norm.
    NormInflation,
    /// All zeros: the cheater participates without doing any work.
    Zero,
    /// A copy of an honest cluster's update.
    Copy,
    /// A `payload` in every tensor, with just enough of the honest mean to pass as honest.
    Camouflage,
    /// Random bytes in place of an encoded update.
    Wire,
}

impl AttackKind {
    /// All attacks, in the order in which tables list them.
    pub const ALL: [Self; 8] = [
        Self::SignFlip,
        Self::Noise,
        Self::FixedDirection,
        Self::NormInflation,
        Self::Zero,
        Self::Copy,
        Self::Camouflage,
        Self::Wire,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::SignFlip => "sign_flip",
            Self::Noise => "noise",
            Self::FixedDirection => "fixed_direction",
            Self::NormInflation => "norm_inflation",
            Self::Zero => "zero",
            Self::Copy => "copy",
            Self::Camouflage => "camouflage",
            Self::Wire => "wire",
        }
    }

    /// Whether the cheater must wait for other members' updates before it sends its own.
    pub fn needs_others(self) -> bool {
        matches!(self, Self::Copy | Self::Camouflage)
    }

    pub(super) fn has_strength(self) -> bool {
        !matches!(self, Self::Zero | Self::Copy | Self::Wire)
    }
}
