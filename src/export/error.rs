//! Errors about Hugging Face folders. Each says what is wrong and what to do.

use std::error;
use std::io;
use std::path::Path;
use std::path::PathBuf;

use crate::files;

/// Why a folder could not be written or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operating system reported an error.
    #[error("cannot {doing} {}{}", .path.display(), remedy(.source))]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The output folder is not empty.
    #[error("{} exists and is not an empty folder that can be replaced; use another one, or remove it", .path.display())]
    Occupied {
        /// The folder.
        path: PathBuf,
    },
    /// Something in a folder cannot be used.
    #[error("{}: {what}; {remedy}", .path.display())]
    Refused {
        /// The file or folder.
        path: PathBuf,
        /// The field or tensor, its value, and what is wrong with it.
        what: String,
        /// What to do.
        remedy: String,
    },
    /// The weights for the folder are not available.
    #[error("cannot get the weights")]
    Weights(#[source] Box<dyn error::Error + Send + Sync>),
}

impl Error {
    /// Makes an [`Error::Io`], for `map_err`.
    pub(super) fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { doing, path, source }
    }

    /// Makes an [`Error::Refused`].
    pub(super) fn refused(path: &Path, what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::Refused { path: path.to_owned(), what: what.into(), remedy: remedy.into() }
    }
}

impl From<files::Error> for Error {
    fn from(error: files::Error) -> Self {
        let files::Error { doing, path, source } = error;
        Self::Io { doing, path, source }
    }
}

/// What to do about an error of the operating system.
fn remedy(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            ": the disk is full; free some space or choose another folder (no partial output left)"
        }
        io::ErrorKind::PermissionDenied => ": no permission",
        io::ErrorKind::NotFound => ": no such file",
        _ => "",
    }
}
