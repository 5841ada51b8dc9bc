//! Invitations: single-use tokens for joining, and the inviting member's records of them.
//!
//! An invitation carries addresses and a trust anchor: the federation's hash and its validators. It
//! expires after some hours. Unless it names a key, it is a bearer token like a password.

use std::fs;
use std::path::{Path, PathBuf};

use borsh::{BorshDeserialize, BorshSerialize};
use data_encoding::BASE32_NOPAD;

use crate::address::NodeAddress;
use crate::crypto::{Domain, Hash, PeerId, PeerSignature, SigningKey, random_bytes};
use crate::files;
use crate::node::Error;
use crate::node::request::encode;
use crate::p2p::{PeerAddress, RelayPass};
use crate::protocol::Member;

/// The contents of an invitation.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Invitation {
    /// Hash of the genesis file.
    pub federation: Hash,
    /// Its unguessable ID.
    pub id: Hash,
    /// Expiry, as Unix time on the member's clock.
    pub expires: u64,
    /// Hash of the validators that the invitation names.
    pub validators: Hash,
    /// Where the inviting member can be reached.
    pub addresses: Vec<NodeAddress>,
    /// Relays of other members, through which it can be reached too.
    pub relays: Vec<PeerAddress>,
    /// What those relays ask for.
    pub pass: RelayPass,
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
        "not an invitation: it must start with `{PREFIX}`; `neuroshard node invite` prints one"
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

    /// Parses an invitation, ignoring whitespace. Also returns the inviting member.
    pub fn from_text(text: &str) -> Result<(Self, PeerId), InvitationError> {
        let text: String = text.chars().filter(|c| !c.is_whitespace()).take(MAX_CHARS).collect();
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
}

/// The hash of a list of validators.
pub fn hash_validators(validators: &[Member]) -> Hash {
    Hash::digest(Domain::Validators, &encode(&validators))
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct InvitationRecord {
    pub expires: u64,
    pub validators: Vec<Member>,
    /// The node that has used it.
    pub used_by: Option<PeerId>,
    /// The only node that may use it.
    pub only_for: Option<PeerId>,
}

/// A member's invitations, one file each in its node's directory.
#[derive(Clone, Debug)]
pub(crate) struct Invitations {
    dir: PathBuf,
}

impl Invitations {
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let dir = dir.join("invitations");
        fs::create_dir_all(&dir).map_err(files::Error::new("create", &dir))?;
        Ok(Self { dir })
    }

    /// Creates an invitation that is valid until `expires`. Returns its ID.
    pub fn create(
        &self,
        expires: u64,
        validators: Vec<Member>,
        only_for: Option<PeerId>,
    ) -> Result<Hash, Error> {
        let id = Hash(random_bytes().map_err(files::Error::new("read", "/dev/urandom".as_ref()))?);
        self.write(id, &InvitationRecord { expires, validators, used_by: None, only_for })?;
        Ok(id)
    }

    pub fn find(&self, id: Hash) -> Result<Option<InvitationRecord>, Error> {
        Ok(files::read(&self.path(id))?.and_then(|bytes| borsh::from_slice(&bytes).ok()))
    }

    pub fn write(&self, id: Hash, record: &InvitationRecord) -> Result<(), Error> {
        Ok(files::replace_private(&self.path(id), &encode(record))?)
    }

    /// The users of valid invitations. Removes expired ones.
    ///
    /// An invitation expires once its user `has_joined`; otherwise leaving would invite it again.
    pub fn users(
        &self,
        now: u64,
        has_joined: impl Fn(&PeerId) -> bool,
    ) -> Result<Vec<PeerId>, Error> {
        let mut users = Vec::new();
        for name in files::list_names(&self.dir)? {
            let Ok(id) = name.parse::<Hash>() else { continue };
            let record = self.find(id)?;
            if record.as_ref().is_none_or(|record| record.expires + KEPT_SECONDS < now) {
                // A failed removal is retried later.
                _ = fs::remove_file(self.path(id));
            } else if let Some(record) = record.filter(|record| record.expires > now) {
                match record.used_by.as_ref().is_some_and(&has_joined) {
                    true => self.write(id, &InvitationRecord { expires: now, ..record })?,
                    false => users.extend(record.used_by),
                }
            }
        }
        Ok(users)
    }

    fn path(&self, id: Hash) -> PathBuf {
        self.dir.join(id.to_string())
    }
}

/// The prefix of every invitation, with the format version.
const PREFIX: &str = "neuroshard2";
const MAX_CHARS: usize = 8192;
/// The most relays of other members in an invitation.
pub(crate) const MAX_RELAYS: usize = 3;
/// How long an expired invitation is kept, to report that it has expired.
const KEPT_SECONDS: u64 = 30 * 24 * 3600;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_of_the_text_is_noticed() {
        let key = SigningKey::from_secret(&[3; 32]);
        let invitation = Invitation {
            federation: Hash([1; 32]),
            id: Hash([2; 32]),
            expires: 1 << 40,
            validators: hash_validators(&[]),
            addresses: vec!["a.org:4919".parse().unwrap(), "tcp://[::1]:1".parse().unwrap()],
            relays: Vec::new(),
            pass: RelayPass::new(&key, Hash([1; 32]), 1 << 40),
        };
        let text = invitation.to_text(&key);
        let wrapped = format!(" {}\n{} ", &text[..80], &text[80..]);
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

    #[test]
    fn expired_invitations_are_forgotten_later() {
        let dir = tempfile::tempdir().unwrap();
        let invitations = Invitations::open(dir.path()).unwrap();
        let id = invitations.create(100, Vec::new(), None).unwrap();
        assert_eq!(invitations.users(50, |_| false).unwrap(), []);
        let user = PeerId::from_index(1);
        let record = invitations.find(id).unwrap().unwrap();
        invitations.write(id, &InvitationRecord { used_by: Some(user), ..record }).unwrap();
        assert_eq!(
            (invitations.users(99, |_| false).unwrap(), invitations.users(100, |_| false).unwrap()),
            (vec![user], vec![])
        );
        // It joins, and leaves.
        assert_eq!(invitations.users(60, |_| true).unwrap(), []);
        assert_eq!(invitations.users(61, |_| false).unwrap(), []);
        assert!(invitations.find(id).unwrap().is_some());
        invitations.users(101 + KEPT_SECONDS, |_| false).unwrap();
        assert_eq!(invitations.find(id).unwrap(), None);
    }
}
