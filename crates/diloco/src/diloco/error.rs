//! Why a round of the outer loop failed.

use crate::{aggregate, train};

/// A failure of the outer loop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The inner trainer failed.
    #[error(transparent)]
    Train(#[from] train::Error),
    /// The updates of a round cannot be aggregated.
    #[error("round {round}: no aggregate; {rejected} updates were rejected")]
    Aggregate {
        /// Which round, from 0.
        round: u64,
        /// How many updates did not count.
        rejected: usize,
        /// The cause.
        source: Box<aggregate::Error>,
    },
    /// This cluster's pseudo-gradient has an infinite value or a NaN.
    #[error("round {round}: the update has a value that is not finite")]
    NonFinite {
        /// In which round, from 0.
        round: u64,
    },
    /// An inner step lies outside the data assignment.
    #[error("inner step {step} is outside the assigned data (assignment: {assignment})")]
    Unassigned {
        /// The step, from 0.
        step: u64,
        /// What is assigned.
        assignment: String,
    },
}
