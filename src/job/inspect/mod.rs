//! Looks at any path without replaying anything.
//!
//! [`PathKind::detect`] says what a path holds. [`RunStatus`] tells how a run is doing, and
//! [`verify`] checks the hashes, signatures and proofs of whatever has some.

mod checkpoints;
mod contents;
mod export;
mod hugging_face;
mod kind;
mod run_status;
mod verification;

pub(crate) use contents::read_inclusion_proof;
pub(crate) use export::FoundExport;
pub(crate) use hugging_face::HuggingFaceSummary;
pub use kind::PathKind;
pub(crate) use kind::{checkpoints_directory, list_directory, pool_directory, resume_command};
pub use run_status::{RunState, RunStatus};
pub use verification::{Check, TrustAnchor, Verification, VerifyOutcome, verify};
