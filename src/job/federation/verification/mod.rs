//! Checks a federation's public record offline, without a key or a network.
//!
//! `chain` verifies the blocks, `slashings` the penalties in them, and `fraud_proof` a single
//! proof. `archive` lists the spans of an archive, and `archive_audit` replays them.

mod archive;
mod archive_audit;
mod chain;
mod fraud_proof;
mod slashings;

pub(crate) use archive::{Archive, ArchivedSpan};
pub(crate) use archive_audit::{ArchiveAudit, SpanVerdict};
pub use chain::verify_chain;
pub(crate) use fraud_proof::{verifier_kernels, verify_proof_file};
pub(crate) use slashings::Slashings;
