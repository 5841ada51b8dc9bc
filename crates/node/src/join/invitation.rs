//! Invitations: single-use tokens for joining.
//!
//! An invitation carries addresses and a trust anchor: the federation's hash and the inviter's key.
//! It expires after some hours. Unless it names a key, it is a bearer token like a password.

use std::fmt;
use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Domain, Hash, PeerId, PeerSignature, SigningKey};
use neuroshard_base::files;
use neuroshard_protocol::Grant;

use crate::Error;
use crate::invitation::{InvitationError, InvitationKind};
use crate::p2p::{PeerAddress, RelayPass};
use crate::request::encode;

/// The contents of an invitation.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Invitation {
    /// Hash of the genesis file.
    pub federation: Hash,
    /// Its unguessable ID.
    pub id: Hash,
    /// Expiry, as Unix time on the member's clock.
    pub expires: u64,

    /// Where the inviting member can be reached.
    pub addresses: Vec<NodeAddress>,
    /// Relays of other members, through which it can be reached too.
    pub relays: Vec<PeerAddress>,
    /// The credential that those relays require.
    pub pass: Option<RelayPass>,
}

/// What an invitation offers, to whom, and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvitationTerms {
    /// How long it is valid. The validators must accept the invitee within this time.
    pub hours: u64,
    /// The only key that may use it. `None`: its bearer.
    pub only_for: Option<PeerId>,
    /// What the invitee gets, unless its key has a seat. Usually [`Grant::TRAINER`].
    pub grant: Grant,
}

impl Invitation {
    /// The text, signed by the inviting member.
    pub fn to_text(&self, key: &SigningKey) -> String {
        let signature = PeerSignature::new(key, Domain::Invitation, &encode(self));
        InvitationKind::Member.encode(&(self, signature))
    }

    /// Parses the first invitation in `text`. Also returns the inviting member.
    pub fn from_text(text: &str) -> Result<(Self, PeerId), InvitationError> {
        let (invitation, signature): (Self, PeerSignature) = InvitationKind::Member.decode(text)?;
        let is_valid = NodeAddress::are_bounded(&invitation.addresses)
            && invitation.relays.len() <= MAX_RELAYS
            && signature.verify(Domain::Invitation, &encode(&invitation));
        if is_valid { Ok((invitation, signature.signer)) } else { Err(InvitationError::Damaged) }
    }

    /// Whether the node in `dir` has joined with this invitation, so that it can simply start.
    pub fn is_redeemed_in(&self, dir: &Path) -> bool {
        files::read_to_string(&dir.join(REDEEMED)).is_ok_and(|id| id == self.id.to_string())
    }

    pub(super) fn redeem_in(&self, dir: &Path) -> Result<(), Error> {
        Ok(files::replace_private(&dir.join(REDEEMED), self.id.to_string().as_bytes())?)
    }
}

/// Omits the secret ID and the pass.
impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Invitation({})", self.federation)
    }
}

/// The most relays of other members in an invitation.
pub(crate) const MAX_RELAYS: usize = 3;
/// The file with the ID of the invitation with which a node has joined last.
const REDEEMED: &str = "redeemed";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signature_covers_the_fields() {
        let key = SigningKey::from_secret(&[3; 32]);
        let invitation = Invitation {
            federation: Hash([1; 32]),
            id: Hash([2; 32]),
            expires: 1 << 40,
            addresses: vec!["a.org:4919".parse().unwrap(), "tcp://[::1]:1".parse().unwrap()],
            relays: Vec::new(),
            pass: Some(RelayPass::new(&key, Hash([1; 32]), 1 << 40)),
        };
        let text = invitation.to_text(&key);
        let wrapped = format!("fault tolerance\n {}\n{} ", &text[..80], &text[80..]);
        assert_eq!(Invitation::from_text(&wrapped), Ok((invitation.clone(), key.public_key())));
        let signature = PeerSignature::new(&key, Domain::Invitation, &encode(&invitation));
        let changed = Invitation { federation: Hash([9; 32]), ..invitation };
        let forged = InvitationKind::Member.encode(&(changed, signature));
        assert_eq!(Invitation::from_text(&forged), Err(InvitationError::Damaged));
    }
}
