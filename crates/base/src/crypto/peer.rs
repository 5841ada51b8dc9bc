//! The identity of a cluster.

use std::fmt;
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};

use super::{Hash, HashParseError};

/// The identity of a cluster for other clusters: the 32 bytes of its public signing key. Text form:
/// 64 lower-case hex digits.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
#[serde(into = "Hash", from = "Hash")]
pub struct PeerId(pub [u8; 32]);

impl PeerId {
    /// An artificial identity for cluster `index` of a simulation: its number, big-endian. So
    /// identities have the same order as the numbers.
    pub fn from_index(index: u64) -> Self {
        let mut bytes = [0; 32];
        bytes[24..].copy_from_slice(&index.to_be_bytes());
        Self(bytes)
    }

    /// Whether this is a valid Ed25519 public key. Catches many typos, but not all.
    pub fn is_valid_key(&self) -> bool {
        ed25519_dalek::VerifyingKey::from_bytes(&self.0).is_ok_and(|key| !key.is_weak())
    }
}

impl From<Hash> for PeerId {
    fn from(digits: Hash) -> Self {
        Self(digits.0)
    }
}

impl From<PeerId> for Hash {
    fn from(peer: PeerId) -> Self {
        Self(peer.0)
    }
}

impl FromStr for PeerId {
    type Err = HashParseError;

    fn from_str(text: &str) -> Result<Self, HashParseError> {
        text.parse::<Hash>().map(Self::from)
    }
}

impl fmt::Display for PeerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&Hash(self.0), f)
    }
}

impl fmt::Debug for PeerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbered_identities_sort_as_numbers() {
        let all: Vec<_> = [0, 1, 255, 256, 1 << 40].map(PeerId::from_index).to_vec();
        assert!(all.is_sorted());
        assert_eq!(all[1].to_string().len(), 64);
    }
}
