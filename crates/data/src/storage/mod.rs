//! A prepared dataset on disk: its manifest and shards, and Merkle proofs of their contents.

pub(crate) mod documents;
pub(crate) mod facts;
pub(crate) mod filters;
pub(crate) mod identity;
pub(crate) mod input_list;
pub(crate) mod manifest;
pub(crate) mod opening;
pub(crate) mod proof;
pub(crate) mod recipe;
pub(crate) mod report;
#[allow(unsafe_code, reason = "memory-mapped files")]
pub(crate) mod shard;
pub(crate) mod shard_header;
mod version_2;
