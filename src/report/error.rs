//! Report errors.

use std::io;
use std::path::PathBuf;

/// Why a report cannot be generated.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum Error {
    /// A file or directory cannot be read.
    #[error("cannot read {}", .path.display())]
    Read { path: PathBuf, source: io::Error },
    /// There is no run in a directory.
    #[error(
        "{} has no run: found no metrics.jsonl within {depth} directory levels", .path.display()
    )]
    Nothing { path: PathBuf, depth: usize },
    /// There are more runs than a page can show.
    #[error("more than {most} runs; name fewer directories")]
    TooMany { most: usize },
}

impl Error {
    /// An [`Error::Read`] of a path; for `map_err`.
    pub(super) fn read(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Read { path, source }
    }
}
