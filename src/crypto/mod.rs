//! Hashes and hash trees, keys and signatures.

mod byte_tree;
mod hash;
mod keys;
pub mod merkle;
mod merkle_map;
mod peer;
mod signature;

pub use byte_tree::ByteTree;
pub use byte_tree::CHUNK_BYTES;
pub use byte_tree::GROUP_BYTES;
pub use hash::Domain;
pub use hash::Hash;
pub use hash::HashParseError;
pub use hash::Hasher;
pub use hash::hash_file;
pub use keys::KeyError;
pub use keys::SigningKey;
pub use keys::random_bytes;
pub use merkle_map::MapProof;
pub use merkle_map::MerkleMap;
pub use peer::PeerId;
pub use signature::PeerSignature;
pub use signature::Signature;
pub use signature::SignatureParseError;
pub use signature::SignatureScheme;
