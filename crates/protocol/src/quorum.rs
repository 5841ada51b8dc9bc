//! Stake-weighted quorums.

use borsh::{BorshDeserialize, BorshSerialize};

/// The share of the validators' stake that decides, fixed at genesis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Quorum {
    /// More than two thirds. Tolerates less than a third Byzantine or offline; with fewer than four
    /// equal members, all are needed.
    TwoThirds,
    /// More than half. Tolerates less than half offline, but no Byzantine member.
    Majority,
}

impl Quorum {
    /// Whether `stake` out of `all` is a quorum.
    pub fn is_reached(self, stake: u64, all: u64) -> bool {
        let (part, whole) = self.fraction();
        u128::from(stake) * whole > u128::from(all) * part
    }

    /// Whether at least one of the members with `stake` is honest.
    pub fn includes_honest(self, stake: u64, all: u64) -> bool {
        match self {
            Self::TwoThirds => u128::from(stake) * 3 > u128::from(all),
            Self::Majority => stake > 0,
        }
    }

    fn fraction(self) -> (u128, u128) {
        match self {
            Self::TwoThirds => (2, 3),
            Self::Majority => (1, 2),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_exact() {
        for (all, two_thirds, majority, honest) in
            [(1, 1, 1, 1), (2, 2, 2, 1), (3, 3, 2, 2), (4, 3, 3, 2), (7, 5, 4, 3), (9, 7, 5, 4)]
        {
            for stake in 0..=all {
                assert_eq!(Quorum::TwoThirds.is_reached(stake, all), stake >= two_thirds);
                assert_eq!(Quorum::Majority.is_reached(stake, all), stake >= majority);
                assert_eq!(Quorum::TwoThirds.includes_honest(stake, all), stake >= honest);
            }
        }
        assert!(!Quorum::TwoThirds.is_reached(0, 0));
        assert!(Quorum::TwoThirds.is_reached(u64::MAX, u64::MAX));
    }
}
