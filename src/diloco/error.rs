//! Why a round of the outer loop failed.

use crate::{aggregate, codec, train};

/// A failure of the outer loop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The inner trainer failed.
    #[error(transparent)]
    Train(#[from] train::Error),
    /// This cluster's update cannot be encoded.
    #[error("cannot encode the update of fragment {fragment} in round {round}")]
    Update {
        /// Which round, from 0.
        round: u64,
        /// Which fragment, from 0.
        fragment: usize,
        /// The cause.
        source: codec::Error,
    },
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
    /// A value is infinite or NaN.
    #[error("round {round}: {what} has a value that is not finite; nothing was applied")]
    NonFinite {
        /// The affected quantity.
        what: &'static str,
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
