//! Whether loaders compute the replayed model from an export's files.
//!
//! Equal files do not settle that in two cases: an adapter needs a base model that is not among its
//! files, and transformers replaces the tokenizer of a Qwen 2.

use std::fs;

use neuroshard_base::error_chain::abbreviate;
use neuroshard_base::naming::named;
use neuroshard_data::TOKENIZER_CONFIG;
use neuroshard_formats::export::{BaseModelName, CONFIG_FILE};
use neuroshard_model::Dims;
use neuroshard_run::job::{Error, Model};
use neuroshard_train::provenance::{ExportFormat, ModelOrigin, is_fixed_path};
use serde_json::Value;

use super::ExportAudit;
use crate::AuditReport;

impl ExportAudit {
    /// Why no audit on other hardware can pass, whatever its auditor names, if that is so.
    ///
    /// # Errors
    /// If a file of the export cannot be read.
    pub fn obstacle(&self) -> Result<Option<&'static str>, Error> {
        Ok(self.manifest.audit_obstacle().or(self.loader_obstacle()?))
    }

    /// Reports what the export's own files show. They have been compared with the manifest.
    pub(super) fn check_loaders(&self, report: &mut AuditReport) -> Result<(), Error> {
        if self.manifest.export == ExportFormat::Adapter {
            report.limit(BASE_MAY_CHANGE);
        }
        if let Some(why) = self.loader_obstacle()? {
            report.not_checked(LOADED_MODEL, why, None);
        }
        Ok(())
    }

    /// Loaders apply an adapter to the base model that it names, with that model's settings. That
    /// gives the `trained` model only if the name is the auditor's `parent`, and the adapter is the
    /// only change to it.
    pub(crate) fn check_adapter_base(
        &self,
        trained: &Dims,
        parent: Option<&Model>,
        report: &mut AuditReport,
    ) -> Result<(), Error> {
        if self.manifest.export != ExportFormat::Adapter || self.loader_obstacle()?.is_some() {
            return Ok(());
        }
        let base = parent.and_then(|parent| {
            // Where gradients are cut matters only in training.
            let dims = Dims { cut_every: parent.dims().cut_every, ..trained.without_lora() };
            (dims == *parent.dims()).then_some(&parent.pretrained()?.model.files.base)
        });
        let Some(base) = base else {
            report.not_checked(LOADED_MODEL, NOT_THE_ONLY_CHANGE, None);
            return Ok(());
        };
        // PEFT applies such an adapter, and this program does not.
        if base.listing()?.has_unused_adapter() {
            let why = "its base has another adapter beside its weights";
            report.not_checked(LOADED_MODEL, why, None);
        }
        let claimed = self.claimed_base()?;
        if !is_same_base(&claimed, &base.name_as_base()) {
            let what = "the base model that loaders will take";
            let name = abbreviate(&claimed.base_model_name_or_path.unwrap_or_default(), 200);
            match claimed.revision.map(|revision| abbreviate(&revision, 200)) {
                Some(revision) => {
                    let what = format!("{what}, {name}@{revision}");
                    report.on_authors_word(what, named("from").with("OWNER/MODEL"));
                }
                // No remedy may send the auditor to a path of the author's.
                None => report.not_checked(what, format!("{name} is not the named parent"), None),
            }
        }
        Ok(())
    }

    /// What the export, which is an adapter, calls its base model.
    pub(super) fn claimed_base(&self) -> Result<BaseModelName, Error> {
        Ok(BaseModelName::from_adapter(self.export.location.path())?)
    }

    fn loader_obstacle(&self) -> Result<Option<&'static str>, Error> {
        if self.manifest.export != ExportFormat::Adapter {
            return Ok(self.has_replaced_tokenizer().then_some(REPLACED_TOKENIZER));
        }
        let base = self.claimed_base()?;
        Ok(match &self.manifest.origin {
            ModelOrigin::Converted { .. } => Some("the export is a copy of another adapter"),
            _ if self.manifest.lineage.has_merged_adapter => Some(NOT_THE_ONLY_CHANGE),
            _ if base.base_model_name_or_path.is_none() => Some(NOT_THE_ONLY_CHANGE),
            // Members learn only the last part of the founder's path.
            ModelOrigin::Federation(_) if base.revision.is_none() => {
                Some("the adapter's base model is not one on the Hub")
            }
            _ => None,
        })
    }

    /// Whether the export is a Qwen 2 with another tokenizer than Qwen's. `AutoTokenizer` goes by
    /// the model's type then, and ignores the tokenizer's own class.
    fn has_replaced_tokenizer(&self) -> bool {
        let read = |file: &str, key: &str| {
            let json = fs::read(self.export.location.path().join(file)).ok()?;
            serde_json::from_slice::<Value>(&json).ok()?[key].as_str().map(str::to_owned)
        };
        read(CONFIG_FILE, "model_type").is_some_and(|it| it == "qwen2")
            && !read(TOKENIZER_CONFIG, "tokenizer_class").is_some_and(|it| it.starts_with("Qwen2"))
    }
}

/// Whether the `claimed` name is the auditor's `own`, or the real path of their directory, or the
/// name of that in the working directory, where loaders look for it.
fn is_same_base(claimed: &BaseModelName, own: &BaseModelName) -> bool {
    let path = own.base_model_name_or_path.as_ref().filter(|_| own.revision.is_none());
    let real_path = path.and_then(|it| fs::canonicalize(it).ok()?.to_str().map(str::to_owned));
    let real =
        real_path.map(|it| BaseModelName { base_model_name_or_path: Some(it), revision: None });
    let is_fixed = path.is_none_or(|it| is_fixed_path(it.as_ref()));
    let name = claimed.base_model_name_or_path.as_ref().filter(|_| claimed.revision.is_none());
    let is_here = name.filter(|it| !it.contains('/')).zip(path).is_some_and(|(name, path)| {
        is_fixed_path(name.as_ref()) && fs::canonicalize(name).ok() == fs::canonicalize(path).ok()
    });
    (claimed == own && is_fixed) || Some(claimed) == real.as_ref() || is_here
}

const LOADED_MODEL: &str = "the model that loaders make of it";
const NOT_THE_ONLY_CHANGE: &str =
    "the adapter is not the only change to a whole Hugging Face model";
const REPLACED_TOKENIZER: &str = "with qkv_bias, transformers splits text by Qwen's rules instead \
                                  of those in tokenizer.json";
const BASE_MAY_CHANGE: &str = "Loaders fetch an adapter's base model on their own, and may keep \
                               its tokenizer, stop tokens and context length. From the Hub, \
                               transformers loads its newest revision, audited or not, or the one \
                               that you ask of the adapter, which may be anybody's pull request.";
