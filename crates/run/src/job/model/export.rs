//! Exports a model in the Hugging Face format, as GGUF, or as a PEFT adapter.

use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_formats::export::{BaseModelName, ExportDtype, ExportSummary};
use neuroshard_kernels::ops::Profile;
use neuroshard_train::provenance::{ExportFormat, ExportManifest, Lineage};
use neuroshard_train::weights::{Exporter, stored_dtype};

use super::{Model, ModelError, ModelStore, run_of};
use crate::job::lora::warn_of_rounded_export;
use crate::job::private_text::has_private_tokenizer;

impl Model {
    /// Writes the model to `out`, which must not exist or be an empty directory. The export is
    /// atomic, and holds one tensor in memory at a time. It includes a model card and a manifest.
    ///
    /// # Errors
    /// If `out` is occupied, the format cannot describe the model, a weight is damaged, the
    /// tokenizer was learned from the text of a private run, or the model has read a private text
    /// without noise.
    pub fn export(&self, out: &Path, format: ExportFormat) -> Result<ExportSummary, ModelError> {
        let is_private_run = self.config.privacy.is_on() && self.checkpoint().is_some();
        let text = self.config.data.first_dir().filter(|_| is_private_run);
        if text.is_some_and(|text| has_private_tokenizer(run_of(self.path()), text)) {
            let problem = "this private run has learned its tokenizer from its text, so an export \
                           would spell out words of it, whatever its epsilon";
            let remedy = format!(
                "train it again, or pass {} if they may be known",
                named("export_revealing_tokenizer")
            );
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
        self.export_revealing_tokenizer(out, format)
    }

    /// Like [`Model::export`], even if the tokenizer has words of a private text.
    ///
    /// # Errors
    /// As [`Model::export`], apart from that.
    pub fn export_revealing_tokenizer(
        &self,
        out: &Path,
        format: ExportFormat,
    ) -> Result<ExportSummary, ModelError> {
        if self.lineage()?.reveals_private_text {
            let problem = "this model was trained on a private text without noise, so an export \
                           could recite it";
            let remedy = format!(
                "train it again with a privacy budget, or pass {} if the export stays as secret as \
                 that text",
                named("export_revealing_text")
            );
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
        self.export_revealing_text(out, format)
    }

    /// Like [`Model::export`], whatever the export may reveal of a private text.
    ///
    /// # Errors
    /// If `out` is occupied, the format cannot describe the model, or a weight is damaged.
    pub fn export_revealing_text(
        &self,
        out: &Path,
        format: ExportFormat,
    ) -> Result<ExportSummary, ModelError> {
        if let Some(weights) = self.pretrained() {
            weights.warn_of_unused_files()?;
        }
        if let (ModelStore::Run(weights), ExportFormat::Adapter) = (&self.store, format)
            && weights.has_reconfigured_base()?
        {
            let problem = "the run has changed the base model's RoPE or norm_eps, which an adapter \
                           cannot record, so it would answer differently";
            return Err(Diagnostic::new(problem)
                .with_remedy(format!("use {}", named("ExportFormat::HuggingFace")))
                .into());
        }
        let profile = self.config.numerics.profile;
        let mut manifest = ExportManifest::for_model(self.weights(), format, profile)?;
        manifest.heldout = self.logged_heldout_loss();
        self.export_with_manifest(out, manifest, None)
    }

    /// Writes the export that `manifest` describes. `base` replaces the name of an adapter's base.
    #[doc(hidden)]
    pub fn export_with_manifest(
        &self,
        out: &Path,
        manifest: ExportManifest,
        base: Option<BaseModelName>,
    ) -> Result<ExportSummary, ModelError> {
        let format = manifest.export;
        let tokenizer = match format {
            ExportFormat::Adapter => None,
            ExportFormat::HuggingFace { .. } if self.check_has_tokenizer().is_err() => None,
            ExportFormat::HuggingFace { .. } | ExportFormat::Gguf(_) => Some(self.tokenizer()?),
        };
        // Nothing was trained in a conversion, so the source's own values are the model.
        let is_conversion = self.is_hugging_face() && self.dims.lora.is_none();
        let precision = if is_conversion { Profile::F32 } else { self.precision() };
        let mut exporter = Exporter::new(self.weights(), tokenizer, precision);
        exporter.base_name = base;
        let summary = exporter.write(out, manifest)?;
        match format {
            ExportFormat::Adapter => {}
            // llama.cpp computes with the stored values.
            ExportFormat::Gguf(weights) if stored_dtype(weights) == ExportDtype::F32 => {}
            ExportFormat::HuggingFace { weights, .. } | ExportFormat::Gguf(weights) => {
                warn_of_rounded_export(&exporter.loss, stored_dtype(weights));
            }
        }
        Ok(summary)
    }

    /// Whether its weights or settings, without the adapter, differ from those of the base model.
    #[doc(hidden)]
    pub fn has_changed_base(&self) -> Result<bool, ModelError> {
        let is_reconfigured = match &self.store {
            ModelStore::Run(weights) => weights.has_reconfigured_base()?,
            _ => false,
        };
        Ok(is_reconfigured || !self.weights().saved_modules()?.is_empty())
    }

    /// What this model passes on to its exports.
    #[doc(hidden)]
    pub fn lineage(&self) -> Result<Lineage, ModelError> {
        Ok(self.weights().lineage()?)
    }

    /// The profile whose rounding makes an export the model that this one computes.
    #[doc(hidden)]
    pub fn precision(&self) -> Profile {
        self.config.numerics.profile
    }
}
