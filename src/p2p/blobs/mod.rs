//! Large data between members: updates and snapshots.
//!
//! A blob is named by its plain BLAKE3 hash, and its author has signed hash and size. BLAKE3 hashes a
//! tree, so every range of a blob can be verified alone, from whoever it comes. A node fetches ranges
//! from several holders at once. What it has on disk is always verified.
//!
//! The encoding of ranges is that of `bao-tree`, on our own QUIC streams. The crate `iroh-blobs` does
//! the same with a database, 23 more crates and its makers' warning that it is not ready; it fetches
//! from one holder after another, and its protocol sends a size that no one has signed.

mod fetch;
mod partial;
mod provide;
mod request;
mod schedule;
mod source;
mod store;
mod upload_limit;
mod verified;

pub use fetch::{FetchError, FetchReport};
pub use store::BlobStore;

pub(super) use fetch::fetch;
pub(super) use provide::{BlobHandler, BlobProvider};

/// Bytes of a range that is requested and verified as a whole.
const RANGE_BYTES: u64 = 1 << 20;
