//! Why the outer state cannot be computed.

use std::path::PathBuf;

use crate::validation::ValidationErrors;
use crate::{diloco, files, train};

/// A failure to read the history, or to advance the outer state.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The genesis file is not valid.
    #[error("the genesis file is not valid\n  {0:#}")]
    Genesis(ValidationErrors),
    /// A file of the history has not arrived yet, or has been pruned.
    #[error(
        "{} is missing; a node keeps old history only if it runs with `--archive`",
        .path.display()
    )]
    Missing {
        /// The file.
        path: PathBuf,
    },
    /// A file of the history has the wrong contents.
    #[error("{} is damaged: {what}; replace it with another member's copy", .path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        what: &'static str,
    },
    /// A snapshot belongs to another federation.
    #[error("{} belongs to another federation than the genesis file", .path.display())]
    OtherFederation {
        /// The file.
        path: PathBuf,
    },
    /// An exchange does not continue the outer state.
    #[error("exchange {exchange} does not follow from the outer state before exchange {next}")]
    OutOfOrder {
        /// The exchange that was given.
        exchange: u64,
        /// The one that the state needs.
        next: u64,
    },
    /// The grown model does not fit in memory.
    #[error(
        "the model grows to {parameters} parameters, whose outer state needs {needed_mib} MiB, but \
         {free_mib} MiB are free; stop other programs, or move to a machine with more memory"
    )]
    LittleMemory {
        /// Weights of the larger model.
        parameters: u64,
        /// The memory that it needs.
        needed_mib: u64,
        /// The memory that is free.
        free_mib: u64,
    },
    /// The initial weights cannot be computed.
    #[error(transparent)]
    Train(#[from] train::Error),
    /// An outer step failed for a local reason.
    #[error(transparent)]
    Diloco(#[from] diloco::Error),
    /// A file cannot be read or written.
    #[error(transparent)]
    Files(#[from] files::Error),
}

impl Error {
    /// Whether a file is absent. In a running node's history, newer orders may not need it.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Missing { .. })
    }
}
