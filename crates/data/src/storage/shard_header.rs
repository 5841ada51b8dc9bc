//! The first 64 bytes of a token shard.

use neuroshard_base::crypto::{ByteTree, Hash};
use neuroshard_base::diagnostic::OtherVersion;

/// The contents of the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ShardHeader {
    /// Bytes per token: 2 or 4.
    pub token_bytes: u32,
    pub tokens: u64,
    /// Hash of the tokens' bytes, domain `TokenShard`.
    pub hash: Hash,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HeaderError {
    #[error("not a token shard")]
    Magic,
    #[error("{0}")]
    Version(OtherVersion),
    #[error("corrupt: tokens of {0} bytes")]
    TokenBytes(u32),
    #[error("corrupt: the header's padding is not zero")]
    Padding,
}

impl ShardHeader {
    /// Size of the header.
    pub const BYTES: usize = 64;
    /// The byte range of the hash.
    pub const HASH_RANGE: std::ops::Range<u64> = 24..56;

    /// Parses the header of a file.
    pub fn parse(header: &[u8; Self::BYTES]) -> Result<Self, HeaderError> {
        let word = |at: usize| {
            u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
        };
        if header[..8] != *MAGIC {
            return Err(HeaderError::Magic);
        }
        let version = word(8);
        OtherVersion::check(version, VERSION).map_err(HeaderError::Version)?;
        let token_bytes = word(12);
        if token_bytes != 2 && token_bytes != 4 {
            return Err(HeaderError::TokenBytes(token_bytes));
        }
        if header[56..] != [0; 8] {
            return Err(HeaderError::Padding);
        }
        let tokens = u64::from(word(20)) << 32 | u64::from(word(16));
        let mut hash = Hash([0; 32]);
        hash.0.copy_from_slice(&header[24..56]);
        Ok(Self { token_bytes, tokens, hash })
    }

    pub fn bytes(&self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        out[..8].copy_from_slice(MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        out[12..16].copy_from_slice(&self.token_bytes.to_le_bytes());
        out[16..24].copy_from_slice(&self.tokens.to_le_bytes());
        out[24..56].copy_from_slice(&self.hash.0);
        out
    }

    /// Length of a file with this header. `None` if it is too large for a file.
    pub fn file_bytes(&self) -> Option<u64> {
        let payload =
            self.tokens.checked_mul(self.token_bytes.into()).filter(|&it| it < 1 << 62)?;
        let values = 32 * ByteTree::groups(payload);
        payload.checked_add(values)?.checked_add(Self::BYTES as u64)
    }
}

const MAGIC: &[u8; 8] = b"NSTOKENS";
const VERSION: u32 = 2;
