//! Simulation errors.

use std::io;
use std::path::PathBuf;

use crate::data::DataError;
use crate::validation::ValidationErrors;
use crate::{diloco, train};

/// A failure of the simulation itself, not a simulated failure.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum Error {
    /// The scenario is not valid.
    #[error(transparent)]
    Scenario(#[from] ValidationErrors),
    /// The outer loop failed.
    #[error(transparent)]
    Outer(#[from] diloco::Error),
    /// The inner training failed.
    #[error(transparent)]
    Train(#[from] train::Error),
    /// The data failed.
    #[error("cannot read the dataset")]
    Data(#[from] DataError),
    /// The user stopped the simulation.
    #[error("stopped; finished runs are kept: continue with --resume")]
    Stopped,
    /// A file of the results cannot be used.
    #[error("cannot {doing} {}", .path.display())]
    File { doing: &'static str, path: PathBuf, source: io::Error },
    /// A directory of results cannot be used.
    #[error("{}: {why}", .path.display())]
    ResultDir {
        /// The directory.
        path: PathBuf,
        /// The reason, and what would help.
        why: String,
    },
    /// One run of a sweep failed.
    #[error("run {run} failed")]
    Run { run: String, source: Box<Error> },
}

impl Error {
    /// Creates an [`Error::File`], for `map_err`.
    pub(super) fn file(
        doing: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { doing, path, source }
    }

    /// Whether training reached a value that is not finite. This is a result of the simulation, not
    /// a failure.
    pub(super) fn is_divergence(&self) -> bool {
        let inner = match self {
            Self::Train(error) | Self::Outer(diloco::Error::Train(error)) => error,
            Self::Outer(diloco::Error::NonFinite { .. }) => return true,
            _ => return false,
        };
        matches!(inner, train::Error::NonFinite { .. })
    }
}
