//! Bulk transfer between members: updates and snapshots.
//!
//! A blob is addressed by its plain BLAKE3 hash; its author signs hash and size. BLAKE3 is a tree
//! hash, so each range is verified on its own, whatever its source. A node fetches ranges from
//! several holders at once and writes only verified bytes.
//!
//! Ranges use the encoding of `bao-tree`, on our own QUIC streams. `iroh-blobs` would add a
//! database and 23 crates, is not production-ready according to its authors, fetches from one
//! holder at a time, and sends an unsigned size.

mod budget;
mod download_rate;
mod fetch;
mod partial;
mod priority;
mod provide;
mod request;
mod schedule;
mod source;
mod store;

mod verified;

pub use budget::PlaceLimits;
pub(super) use fetch::fetch;
pub use fetch::{FetchError, FetchReport};
pub(super) use provide::BlobProvider;
pub use request::RangeRequest;
pub use source::SMALL_BLOB_BYTES;
pub use store::{BlobPin, BlobStore};
pub use verified::VerifiedFile;

/// Bytes of a range that is requested and verified as a whole.
const RANGE_BYTES: u64 = 1 << 20;
