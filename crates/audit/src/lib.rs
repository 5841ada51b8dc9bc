//! Every rule of a verdict (docs/internals/provenance.md).
//!
//! `verify` checks hashes, signatures and proofs. The audits replay work: `run` the segments of a
//! run, `federation` the spans of an archive, and `export` all that has led to an exported model.
//!
//! Each audit fills an [`AuditReport`], from which alone its verdict follows. `datasets` ties
//! tokens to the auditor's text, `parent` finds the auditor's parent model, and `choices` lists the
//! settings and options that are not the default.
//!
//! This crate is a leaf: the core never imports it. `federation` needs the cargo feature of that
//! name.

// Helpers that only the federation calls are unused without it. The default build checks them all.
#![cfg_attr(not(feature = "federation"), allow(dead_code, unused_imports))]

mod choices;
mod claimed_job;
mod datasets;
mod export;
mod hub;
mod parent;
mod report;
mod run;
mod shared_tokenizer;
mod text;
mod verify;

use std::path::{Path, PathBuf};

pub(crate) use choices::changed_values;
pub(crate) use datasets::{ClaimedDataset, check_datasets, report_reading};
cfg_select! {
    feature = "federation" => {
        mod federation;
        pub use federation::InvitationSummary;
    }
    _ => {
        #[path = "no_federation.rs"]
        mod federation;
    }
}

pub use export::{ExportAudit, ExportAuditOptions};
pub use federation::audit_archive;
pub(crate) use hub::check_is_unambiguous;
use neuroshard_run::job::{PathKind, Rank};
pub(crate) use parent::find_parent;
pub use report::{
    AuditClaim, AuditFact, AuditInput, AuditReport, AuditSubject, AuditVerdict, ClaimResult,
    InputBasis,
};
pub use run::{RunAudit, RunAuditOptions};
pub use verify::{
    Check, FoundExport, HuggingFaceSummary, TrustAnchor, Verification, VerifyOutcome,
    read_inclusion_proof, verify,
};

/// What the auditor says that a model was made from. Only this counts as named.
#[derive(Clone, Debug, Default)]
pub struct NamedInputs {
    /// The text of all datasets, in any order: raw files, directories of them, and datasets on the
    /// Hub. A prepared dataset lets the steps be replayed, but its text is on the author's word.
    pub data: Vec<PathBuf>,
    /// The parent model. `OWNER/MODEL` admits any commit of its branches and tags.
    pub from: Option<PathBuf>,
    /// A tokenizer that follows neither from the text nor from the parent: a `tokenizer.json`, or a
    /// model.
    pub tokenizer: Option<PathBuf>,
    /// A Jinja file with a chat template that did not come with the tokenizer.
    pub chat_template: Option<PathBuf>,
}

/// The archive of a federation, and which of its spans to replay.
#[derive(Clone, Copy, Debug)]
pub struct ArchiveAuditOptions<'a> {
    pub dir: &'a Path,
    /// [`PathKind::Archive`] or [`PathKind::Member`].
    pub kind: PathKind,
    pub trust: Option<&'a TrustAnchor>,
    /// Only the spans of this founder, or of the key that begins so.
    pub member: Option<&'a str>,
    /// Only the spans with this round.
    pub at: Option<u64>,
    /// Only so many of them, drawn at random. 0 lists them as facts, and replays none.
    pub sample: Option<u32>,
    pub overrides: &'a [String],
    pub rank: &'a Rank,
}

/// What an audit tells while it runs, which may take days.
#[derive(Clone, Copy, Debug)]
pub enum AuditEvent<'a> {
    /// This work has begun, and may be slow.
    Began(&'static str),
    /// It has ended.
    Ended,
    /// The report so far.
    Found(&'a AuditReport),
    /// The report so far, before the first step is replayed.
    Replaying(&'a AuditReport),
}

/// A finished audit.
#[derive(Debug)]
pub struct AuditOutcome {
    pub report: AuditReport,
    /// An object with what a script may want to know besides. No verdict depends on it.
    pub details: serde_json::Value,
}
