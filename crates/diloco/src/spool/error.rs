//! Spool errors.

use std::path::PathBuf;

use neuroshard_base::diagnostic::{Diagnose, Diagnostic, OtherVersion};
use neuroshard_base::files;
use neuroshard_base::shell::quote;

use crate::history;

#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnose())]
pub enum Error {
    /// Another trainer uses the spool.
    InUse {
        path: PathBuf,
        /// Which process, and where.
        owner: String,
    },
    /// Other users of the machine could send updates in this member's name.
    OpenToOthers {
        path: PathBuf,
        /// For `chmod`.
        change: &'static str,
    },
    /// The node is from a release with another spool format.
    Version { path: PathBuf, versions: OtherVersion },
    /// The node's history cannot be opened.
    History(#[from] history::Error),
    /// A file cannot be read or written.
    Files(#[from] files::Error),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::InUse { path, owner } => {
                Diagnostic::new(format!("{} is in use: {owner} is its trainer", path.display()))
                    .with_remedy("stop that one first, or wait for it to exit")
            }
            Self::OpenToOthers { path, change } => Diagnostic::new(format!(
                "other users can modify files in {}, and the node would sign them",
                path.display()
            ))
            .with_remedy(format!(
                "run this, then start it again:\n  chmod {change} {}",
                quote(path)
            )),
            Self::Version { path, versions } => versions
                .diagnose()
                .at(path.display())
                .with_remedy("use the release that last ran the node"),
            Self::History(error) => error.diagnose(),
            Self::Files(error) => error.diagnose(),
        }
    }
}
