//! A prepared dataset on disk: its manifest and shards, and Merkle proofs of their contents.

pub(crate) mod documents;
pub(crate) mod facts;
pub(crate) mod filters;
mod heldout_blocks;
pub(crate) mod identity;
pub(crate) mod input_list;
pub(crate) mod lengths;
pub(crate) mod manifest;
pub(crate) mod opening;
pub(crate) mod proof;
pub(crate) mod recipe;
pub(crate) mod report;
#[allow(unsafe_code, reason = "memory-mapped files")]
pub(crate) mod shard;
pub(crate) mod shard_header;
pub(crate) mod split;
mod version_2;
