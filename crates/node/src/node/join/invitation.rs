//! Invitations: single-use tokens for joining.
//!
//! An invitation carries addresses and a trust anchor: the federation's hash and the inviter's key.
//! It expires after some hours. Unless it names a key, it is a bearer token like a password.

use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};
use data_encoding::BASE32_NOPAD;
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Domain, Hash, PeerId, PeerSignature, SigningKey};
use neuroshard_base::files;
use neuroshard_protocol::Grant;

use crate::node::Error;
use crate::node::request::encode;
use crate::p2p::{PeerAddress, RelayPass};

/// The contents of an invitation.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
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

#[derive(BorshSerialize, BorshDeserialize)]
struct SignedInvitation {
    invitation: Invitation,
    signature: PeerSignature,
}

/// Why a text is not an invitation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvitationError {
    /// It has the wrong format.
    #[error(
        "not an invitation: it must start with `{PREFIX}`; `neuroshard federation invite` prints \
         one"
    )]
    Other,
    /// Some characters are missing or wrong.
    #[error("the invitation is corrupt or was modified; copy all of it, or ask for a new one")]
    Damaged,
}

impl Invitation {
    /// The text, signed by the inviting member.
    pub fn to_text(&self, key: &SigningKey) -> String {
        let signature = PeerSignature::new(key, Domain::Invitation, &encode(self));
        let signed = encode(&SignedInvitation { invitation: self.clone(), signature });
        format!("{PREFIX}{}", BASE32_NOPAD.encode(&signed).to_lowercase())
    }

    /// Whether a text is an invitation, or the start of one.
    pub fn resembles(text: &str) -> bool {
        let digits = text.trim().strip_prefix(PREFIX).unwrap_or_default();
        digits.bytes().take_while(u8::is_ascii_alphanumeric).count() > 32
    }

    /// Parses an invitation, ignoring whitespace and the lines before it, such as the notes that
    /// `federation invite` prints. Also returns the inviting member.
    pub fn from_text(text: &str) -> Result<(Self, PeerId), InvitationError> {
        let lines = text.lines().skip_while(|line| !line.trim_start().starts_with(PREFIX));
        let text: String =
            lines.flat_map(str::chars).filter(|c| !c.is_whitespace()).take(MAX_CHARS).collect();
        let digits = text.strip_prefix(PREFIX).ok_or(InvitationError::Other)?.to_uppercase();
        let bytes = BASE32_NOPAD.decode(digits.as_bytes());
        let signed =
            SignedInvitation::try_from_slice(&bytes.map_err(|_| InvitationError::Damaged)?);
        let SignedInvitation { invitation, signature } =
            signed.map_err(|_| InvitationError::Damaged)?;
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

/// The prefix of every invitation, with the format version.
const PREFIX: &str = "neuroshard3";
const MAX_CHARS: usize = 8192;
/// The most relays of other members in an invitation.
pub(crate) const MAX_RELAYS: usize = 3;
/// The file with the ID of the invitation with which a node has joined last.
const REDEEMED: &str = "redeemed";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_change_to_the_text_is_detected() {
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
        assert_eq!(Invitation::from_text(&wrapped), Ok((invitation, key.public_key())));
        for at in PREFIX.len()..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[at] = if changed[at] == b'a' { b'b' } else { b'a' };
            let changed = String::from_utf8(changed).unwrap();
            assert_eq!(Invitation::from_text(&changed), Err(InvitationError::Damaged), "{at}");
            assert_eq!(Invitation::from_text(&text[..at]), Err(InvitationError::Damaged));
        }
        assert_eq!(Invitation::from_text("hello"), Err(InvitationError::Other));
    }
}
