//! Errors of `watch`.

use std::io;
use std::path::PathBuf;

/// Why a run cannot be watched.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum Error {
    /// A file or directory cannot be read.
    #[error("cannot read {}", .path.display())]
    Read { path: PathBuf, source: io::Error },
    /// There is no run of `train`.
    #[error(
        "{} has no run: neither metrics.jsonl nor config.toml (of `neuroshard train`); {remedy}",
        .path.display()
    )]
    NoRun { path: PathBuf, remedy: String },
    /// Standard input or output is not a terminal.
    #[error("{why}; `neuroshard watch --once` prints a plain-text snapshot")]
    NoTerminal { why: &'static str },
    /// The terminal failed.
    #[error("the terminal cannot be used")]
    Terminal(#[source] io::Error),
}

impl Error {
    /// An [`Error::Read`] of a path; for `map_err`.
    pub(super) fn read(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Read { path, source }
    }
}
