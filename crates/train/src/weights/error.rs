//! Why a model cannot be read or exported.

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::files;
use neuroshard_data::DataError;
use neuroshard_formats::{checkpoint, export};
use neuroshard_kernels::ops::OpError;

/// A failure to read or to export a model.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A Hugging Face directory or a GGUF file cannot be read or written.
    #[error(transparent)]
    Export(#[from] export::Error),
    #[error(transparent)]
    Other(#[from] Diagnostic),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Export(error) => error.diagnose(),
            Self::Other(diagnostic) => diagnostic.clone(),
        }
    }
}

impl From<crate::Error> for Error {
    fn from(error: crate::Error) -> Self {
        match error {
            crate::Error::Export(error) => Self::Export(error),
            other => Self::Other(other.into()),
        }
    }
}

impl From<checkpoint::Error> for Error {
    fn from(error: checkpoint::Error) -> Self {
        Self::Other(error.into())
    }
}

impl From<DataError> for Error {
    fn from(error: DataError) -> Self {
        Self::Other(error.into())
    }
}

impl From<files::Error> for Error {
    fn from(error: files::Error) -> Self {
        Self::Other(error.into())
    }
}

impl From<OpError> for Error {
    fn from(error: OpError) -> Self {
        Self::Other(error.into())
    }
}
