//! Trainer errors.

use std::path::PathBuf;

use crate::validation::ValidationErrors;
use crate::{aggregate, diloco, files};

/// Why a member's trainer stops.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A private member or its auditor was given a different dataset or secret than before.
    #[error(
        "{}: it belongs to another text or another secret; a private member must keep both, \
         because nothing accounts for what several leak together, and its auditors hold copies",
        .path.display()
    )]
    OtherPrivateText {
        /// The file that records the earlier one.
        path: PathBuf,
    },
    /// A file that the trainer needs is damaged.
    #[error("{} is damaged: {what}", .path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        what: &'static str,
    },
    /// A file cannot be read or written.
    #[error(transparent)]
    Files(#[from] files::Error),
    /// The genesis file has invalid settings.
    #[error(transparent)]
    Genesis(#[from] ValidationErrors),
    /// The aggregation rule cannot be created.
    #[error(transparent)]
    Aggregate(#[from] aggregate::Error),
    /// The outer loop failed.
    #[error(transparent)]
    Outer(#[from] diloco::Error),
}
