//! Simulation errors.

use crate::data::DataError;
use crate::validation::ValidationErrors;
use crate::{diloco, train};

/// Why a simulation has no final loss.
#[derive(Debug, thiserror::Error)]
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
    /// A real federation would wait forever in this round.
    #[error(
        "round {0} has valid updates from too little stake; add honest clusters or lower \
         protocol.byzantine_fraction"
    )]
    NoQuorum(u64),
}
