//! Checks a federation's public record offline, without a key or a network.
//!
//! `slashings` verifies the penalties in a chain, and `fraud_proof` a single proof.
//! `archive` lists the spans of an archive, `spans` chooses among them and reports, and
//! `archive_audit` replays them.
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
mod spans;

pub use invitation::InvitationSummary;
pub(super) use record::verify_record;
pub use spans::audit_archive;
