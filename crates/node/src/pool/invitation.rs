//! The word with which a machine joins a pool.

use std::fmt;
use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};
use data_encoding::BASE32_NOPAD;

use super::Error;
use crate::address::NodeAddress;
use crate::crypto::{Domain, Hash, SigningKey};
use crate::files::Storage;
use crate::p2p::PeerAddress;

/// The leader's key and addresses, and the secret that admits a machine. It is valid for any number
/// of machines, as long as the leader keeps its key.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct PoolInvitation {
    /// The leader.
    pub leader: PeerAddress,
    pub(super) token: Hash,
}

impl PoolInvitation {
    pub(super) fn new(key: &SigningKey, leader: PeerAddress) -> Self {
        Self { leader, token: key.derive(Domain::Invitation, b"pool") }
    }

    /// Parses an invitation, or else reads it from the file with this name.
    ///
    /// # Errors
    /// [`Error::InvalidInvitation`], also after a typo, or why the file cannot be read.
    pub fn load(word: &str) -> Result<Self, Error> {
        let bytes = match Storage::Shared.read(Path::new(word), MAX_BYTES) {
            // An error must not quote what may be a mistyped secret.
            Err(_) if word.split('/').any(|part| part.len() > MAX_NAME_BYTES) => word.into(),
            read => read.map_err(|cause| Error::InvitationFile(word.to_owned(), cause))?,
        };
        str::from_utf8(&bytes).ok().and_then(Self::parse).ok_or(Error::InvalidInvitation)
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

/// Without the secret.
impl fmt::Debug for PoolInvitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PoolInvitation({})", self.leader.peer)
    }
}

const PREFIX: &str = "pool1";
/// The longest file name that an error quotes. Every invitation is longer.
const MAX_NAME_BYTES: usize = 50;
const MAX_BYTES: u64 = 1 << 16;
