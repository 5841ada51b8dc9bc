//! Errors about Hugging Face directories. Each names the problem and the remedy.

use std::path::{Path, PathBuf};
use std::{error, io};

use neuroshard_base::diagnostic::{Diagnose, Diagnostic, OtherVersion};
use neuroshard_base::files;

/// Why a directory could not be written or read.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnose())]
pub enum Error {
    /// The operating system reported an error.
    Io {
        /// The operation that failed.
        doing: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The output directory is not empty.
    Occupied { path: PathBuf },
    /// Something in a directory cannot be used.
    Rejected {
        path: PathBuf,
        /// The field or tensor, its value, and what is wrong with it.
        what: String,
        remedy: String,
    },
    /// Another release has written the manifest of an export.
    Version { path: PathBuf, versions: OtherVersion },
    /// The weights for the directory are not available.
    Weights(#[source] Box<dyn error::Error + Send + Sync>),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Io { doing, path, source } => source.diagnose().context(format!(
                "cannot {doing} {}{}",
                path.display(),
                note(source)
            )),
            Self::Occupied { path } => {
                Diagnostic::new(format!("{} exists and is not an empty directory", path.display()))
                    .with_remedy("choose another path, or remove it")
            }
            Self::Rejected { path, what, remedy } => {
                Diagnostic::new(what).at(path.display()).with_remedy(remedy)
            }
            Self::Version { path, versions } => versions.diagnose().at(path.display()),
            Self::Weights(error) => {
                Diagnostic::from_error(&**error).context("cannot get the weights")
            }
        }
    }
}

impl Error {
    /// Creates an [`Error::Io`], for `map_err`.
    #[doc(hidden)]
    pub fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { doing, path, source }
    }

    #[doc(hidden)]
    pub fn rejected(path: &Path, what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::Rejected { path: path.to_owned(), what: what.into(), remedy: remedy.into() }
    }
}

impl From<files::Error> for Error {
    fn from(error: files::Error) -> Self {
        let files::Error { doing, path, source } = error;
        Self::Io { doing, path, source }
    }
}

/// What an I/O error means for an export.
fn note(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => " (no partial output)",
        io::ErrorKind::PermissionDenied => ": no permission",
        io::ErrorKind::NotFound => ": no such file",
        _ => "",
    }
}
