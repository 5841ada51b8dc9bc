//! The invitation token with which a machine joins a pool.

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::Hash;

use super::{InvitationError, InvitationKind};
use crate::p2p::PeerAddress;

/// The leader's key and addresses, and the secret that admits a machine. It is valid for any number
/// of machines, until one is removed or the leader gets another key.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct PoolInvitation {
    pub leader: PeerAddress,
    pub token: Hash,
}

impl PoolInvitation {
    /// Parses the first invitation in `text`.
    pub fn from_text(text: &str) -> Result<Self, InvitationError> {
        let parsed: Self = InvitationKind::Pool.decode(text)?;
        let is_valid = NodeAddress::are_bounded(&parsed.leader.addresses);
        is_valid.then_some(parsed).ok_or(InvitationError::Damaged)
    }
}

impl fmt::Display for PoolInvitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&InvitationKind::Pool.encode(self))
    }
}

/// Omits the secret.
impl fmt::Debug for PoolInvitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PoolInvitation({})", self.leader.peer)
    }
}
