//! The key in a node's directory.

use std::path::Path;

pub use neuroshard_base::crypto::KEY_FILE;
use neuroshard_base::crypto::{Hash, SigningKey};
use neuroshard_base::files;

use super::{Error, NodeStatus, vote_at_once};

/// Loads the key in `dir`, or generates one if there is none.
pub fn load_or_create_key(dir: &Path) -> Result<SigningKey, Error> {
    // Other users must not be able to replace its files.
    files::create_dir(dir, 0o755)?;
    let path = dir.join(KEY_FILE);
    if files::exists(&path) {
        return Ok(SigningKey::load(&path)?);
    }
    // The key comes last. After a kill, one without this record would pass for a copy, and abstain.
    vote_at_once(dir)?;
    Ok(SigningKey::create(&path)?)
}

/// Checks that a node that has run before still has its key and, if one is given, its `federation`.
pub fn check_directory(dir: &Path, federation: Option<Hash>) -> Result<(), Error> {
    let Some(status) = NodeStatus::read(dir) else { return Ok(()) };
    let path = dir.join(KEY_FILE);
    if !files::exists(&path) {
        return Err(Error::KeyMissing { path, member: status.member });
    }
    if federation.is_some_and(|hash| hash != status.federation) {
        return Err(Error::GenesisChanged { path: dir.to_owned(), federation: status.federation });
    }
    Ok(())
}

/// The directory with the proofs of all convictions: in a node's directory, and beside its page.
pub const PROOFS: &str = "proofs";
