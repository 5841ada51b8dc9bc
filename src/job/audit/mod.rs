//! What all kinds of audit share (docs/internals/provenance.md).
//!
//! Each audit fills an [`AuditReport`], from which alone its verdict follows. `datasets` ties
//! tokens to the auditor's text, `parent` finds the auditor's parent model, and `choices` lists the
//! settings and options that are not the default.

mod choices;
mod datasets;
mod hub;
mod parent;
mod report;
mod text;

use std::path::PathBuf;

pub(crate) use choices::changed_values;
pub(crate) use datasets::{ClaimedDataset, check_datasets, report_reading};
pub(crate) use hub::check_is_unambiguous;
pub(crate) use parent::find_parent;
pub use report::{
    AuditClaim, AuditFact, AuditInput, AuditReport, AuditSubject, AuditVerdict, ClaimResult,
    InputBasis,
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
