//! Join addresses, with which volunteers apply to a host.

use std::fmt;
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId};

use super::invitation::Invitation;
use crate::invitation::{InvitationError, InvitationKind};

/// Where and how to apply for a place. Its text is the invitation of a volunteer.
///
/// It names no federation, so it stays valid for the later runs of the same host key.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct JoinAddress {
    /// Where the host can be reached.
    pub addresses: Vec<NodeAddress>,
    /// The host's node key.
    pub host: PeerId,
    /// A random number that the host can revoke.
    pub code: [u8; 12],
}

impl JoinAddress {
    /// The handshake is that of an invitation, whose ID is the hash of the code.
    pub(super) fn to_invitation(&self, federation: Hash) -> Invitation {
        Invitation {
            federation,
            id: code_id(&self.code),
            expires: u64::MAX,
            addresses: self.addresses.clone(),
            relays: Vec::new(),
            pass: None,
        }
    }
}

impl fmt::Display for JoinAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&InvitationKind::Volunteer.encode(self))
    }
}

/// Omits the code.
impl fmt::Debug for JoinAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinAddress({})", self.host)
    }
}

impl FromStr for JoinAddress {
    type Err = InvitationError;

    fn from_str(text: &str) -> Result<Self, InvitationError> {
        let parsed: Self = InvitationKind::Volunteer.decode(text)?;
        let is_valid = !parsed.addresses.is_empty() && NodeAddress::are_bounded(&parsed.addresses);
        is_valid.then_some(parsed).ok_or(InvitationError::Damaged)
    }
}

/// What requests name a code by.
pub(crate) fn code_id(code: &[u8; 12]) -> Hash {
    Hash(blake3::hash(code).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_round_trips_and_needs_a_host() {
        let addresses =
            ["example.org:4919", "tcp://[2001:db8::7]:443"].map(|it| it.parse().unwrap());
        let address =
            JoinAddress { addresses: addresses.into(), host: PeerId([1; 32]), code: [3; 12] };
        let text = address.to_string();
        assert_eq!(text.parse(), Ok(address.clone()));
        let nowhere = JoinAddress { addresses: Vec::new(), ..address };
        assert_eq!(nowhere.to_string().parse::<JoinAddress>(), Err(InvitationError::Damaged));
    }
}
