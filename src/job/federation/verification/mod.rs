//! Checks a federation's public record offline, without a key or a network.
//!
//! `slashings` verifies the penalties in a chain, and `fraud_proof` a single proof.
//! `archive` lists the spans of an archive, and `archive_audit` replays them.
//! `record` combines the checks that need no replay, and `export` ties a model to an archive.
//! For that, `export_inputs` checks its parent and its text, and `export_choices` lists the rest.

mod archive;
mod archive_audit;
mod export;
mod export_choices;
mod export_inputs;
mod fraud_proof;
mod invitation;
mod record;
mod slashings;

pub(crate) use archive::{Archive, ArchivedSpan, check_regular_files};
pub(crate) use archive_audit::{ArchiveAudit, SpanVerdict};
pub(crate) use export::ArchivedExport;
pub(crate) use fraud_proof::verifier_kernels;
pub(crate) use invitation::InvitationSummary;
pub(crate) use record::{TrustedFederation, verify_record};
