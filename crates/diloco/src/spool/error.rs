//! Spool errors.

use std::path::PathBuf;

use neuroshard_base::files;
use neuroshard_base::shell::quote;

use super::VERSION;
use crate::history;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another trainer uses the spool.
    #[error(
        "{} is in use: {owner} is its trainer; stop that one first, or wait for it to exit",
        .path.display()
    )]
    InUse {
        path: PathBuf,
        /// Which process, and where.
        owner: String,
    },
    /// Other users of the machine could send updates in this member's name.
    #[error(
        "other users can modify files in {}, and the node would sign them; run this, then start \
         it again:\n  chmod {change} {}",
        .path.display(), quote(.path)
    )]
    OpenToOthers {
        path: PathBuf,
        /// For `chmod`.
        change: &'static str,
    },
    /// The node is from a release with another spool format.
    #[error(
        "{} says {found:?}, but this program reads spool version {VERSION}; use the release that \
         last ran the node",
        .path.display()
    )]
    Version { path: PathBuf, found: String },
    /// The node's history cannot be opened.
    #[error(transparent)]
    History(#[from] history::Error),
    /// A file cannot be read or written.
    #[error(transparent)]
    Files(#[from] files::Error),
}
