//! A prepared dataset on disk: its manifest and shards, and Merkle proofs of their contents.

pub(crate) mod documents;
pub(crate) mod facts;
pub(crate) mod filters;
pub(crate) mod manifest;
pub(crate) mod opening;
pub(crate) mod proof;
pub(crate) mod recipe;
pub(crate) mod report;
#[allow(unsafe_code, reason = "memory-mapped files")]
pub(crate) mod shard;
pub(crate) mod shard_header;

use std::path::Path;

use neuroshard_base::files;
use serde::Serialize;

/// Replaces the file `path` by `value`, as JSON that people can read.
fn save_json(path: &Path, value: &impl Serialize) -> Result<(), files::Error> {
    let json = serde_json::to_string_pretty(value).map_err(std::io::Error::from);
    files::replace(path, (json.map_err(files::Error::new("write", path))? + "\n").as_bytes())
}
