//! Simulation errors.

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::DataError;
use neuroshard_train as train;

use crate::outer;

/// Why a simulation has no final loss.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The scenario is not valid.
    #[error(transparent)]
    Scenario(#[from] ValidationErrors),
    /// The outer loop failed.
    #[error(transparent)]
    Outer(#[from] outer::Error),
    /// The inner training failed.
    #[error(transparent)]
    Train(#[from] train::Error),
    /// The dataset cannot be read.
    #[error("cannot read the dataset")]
    Data(#[from] DataError),
    /// A real federation would wait forever in this round.
    #[error(
        "round {0} has valid updates from too little weight; add honest members or lower \
         federation.byzantine_fraction"
    )]
    NoQuorum(u64),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Outer(error) => error.diagnose(),
            Self::Train(error) => error.diagnose(),
            _ => Diagnostic::from_error(self),
        }
    }
}
