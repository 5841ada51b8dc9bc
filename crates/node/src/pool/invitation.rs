//! The invitation token with which a machine joins a pool.

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use data_encoding::BASE32_NOPAD;
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Domain, Hash, SigningKey};

use super::Error;
use crate::p2p::PeerAddress;

/// The leader's key and addresses, and the secret that admits a machine. It is valid for any number
/// of machines, as long as the leader keeps its key.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct PoolInvitation {
    pub leader: PeerAddress,
    pub(super) token: Hash,
}

impl PoolInvitation {
    pub(super) fn new(key: &SigningKey, leader: PeerAddress) -> Self {
        Self { leader, token: key.derive(Domain::Invitation, b"pool") }
    }

    /// Whether a text is an invitation, or the start of one.
    pub fn resembles(text: &str) -> bool {
        let digits = text.trim().strip_prefix(PREFIX).unwrap_or_default();
        digits.bytes().take_while(u8::is_ascii_alphanumeric).count() > 32
    }

    /// Parses an invitation.
    ///
    /// # Errors
    /// [`Error::InvalidInvitation`], also after a typo.
    pub fn from_text(text: &str) -> Result<Self, Error> {
        Self::parse(text).ok_or(Error::InvalidInvitation)
    }

    fn parse(text: &str) -> Option<Self> {
        let digits = text.trim().strip_prefix(PREFIX)?.to_ascii_uppercase();
        let bytes = BASE32_NOPAD.decode(digits.as_bytes()).ok()?;
        let (body, checksum) = bytes.split_last_chunk()?;
        let parsed: Self = borsh::from_slice(body).ok()?;
        let is_intact = crc32fast::hash(body) == u32::from_le_bytes(*checksum);
        (is_intact && NodeAddress::are_bounded(&parsed.leader.addresses)).then_some(parsed)
    }

    /// Whether `token` is its secret. This takes constant time.
    pub(super) fn admits(&self, token: Hash) -> bool {
        blake3::Hash::from(self.token.0) == token.0
    }
}

impl fmt::Display for PoolInvitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Writing to memory cannot fail for this type.
        let mut bytes = borsh::to_vec(self).unwrap_or_default();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        write!(f, "{PREFIX}{}", BASE32_NOPAD.encode(&bytes).to_ascii_lowercase())
    }
}

/// Omits the secret.
impl fmt::Debug for PoolInvitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PoolInvitation({})", self.leader.peer)
    }
}

const PREFIX: &str = "pool1";
