//! Hashes and hash trees, keys and signatures.

mod byte_tree;
mod hash;
mod keys;
pub mod merkle;
mod merkle_map;
mod peer;
mod resumable;
mod signature;
#[cfg(feature = "vrf")]
mod vrf;

pub use byte_tree::{ByteSlice, ByteTree, CHUNK_BYTES, GROUP_BYTES};
pub(crate) use hash::HashParseError;
pub use hash::{Domain, Hash, Hasher, hash_file};
pub use keys::{KEY_FILE, KeyError, SigningKey, random_bytes};
pub use merkle_map::MerkleMap;
pub use peer::PeerId;
pub use resumable::ResumableHasher;
pub use signature::{PeerSignature, Signature, SignatureScheme};
#[cfg(feature = "vrf")]
pub use vrf::VrfProof;
