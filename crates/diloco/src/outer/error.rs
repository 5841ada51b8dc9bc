//! Why a round of the outer loop failed.

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_train as train;

use crate::aggregate;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Train(#[from] train::Error),
    /// The updates of a round cannot be aggregated.
    #[error("round {round}: no aggregate")]
    Aggregate {
        /// The round, from 0.
        round: u64,
        source: Box<aggregate::Error>,
    },
    /// This cluster's pseudo-gradient has an infinite value or a NaN.
    #[error("round {round}: the update has a value that is not finite")]
    NonFinite {
        /// The round, from 0.
        round: u64,
    },
    /// An inner step lies outside the data assignment.
    #[error("inner step {step} is outside the assigned data (assignment: {assignment})")]
    Unassigned {
        /// The step, from 0.
        step: u64,
        /// The assignment, as text.
        assignment: String,
    },
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Train(error) => error.diagnose(),
            _ => Diagnostic::from_error(self),
        }
    }
}
