//! Exports a model in the Hugging Face format, as GGUF, or as a PEFT adapter.

use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_kernels::ops::Precision;
use neuroshard_train::export;
use neuroshard_train::export::{
    AdapterWeights, BaseModelName, ExportDtype, ExportSummary, GgufContents, KeptFile,
    SavedModules, TextFiles, Weight, round_as_computed, write_gguf,
};
use neuroshard_train::model::MergeLoss;
use neuroshard_train::train::provenance::{
    CARD_FILE, ExportFormat, ExportManifest, ExportWriter, ExportedWeights, Lineage, ModelOrigin,
    TrainingTexts, public_name, publish,
};
use neuroshard_train::train::{ExportOptions, StopSignal, export_adapter, export_checkpoint};

use super::{Model, ModelError, run_of};
use crate::job::federation::NodeDir;
use crate::job::lora::warn_of_rounded_export;
use crate::job::private_text::has_private_tokenizer;

impl Model {
    /// Writes the model to `out`, which must not exist or be an empty directory. The export is
    /// atomic, and holds one tensor in memory at a time. It includes a model card and a manifest.
    ///
    /// # Errors
    /// If `out` is occupied, the format cannot describe the model, a weight is damaged, or the
    /// tokenizer was learned from the text of a private run.
    pub fn export(&self, out: &Path, format: ExportFormat) -> Result<ExportSummary, ModelError> {
        let is_private_run = self.config.privacy.is_on() && self.member.is_none();
        let text = self.config.data.first_dir().filter(|_| is_private_run);
        if text.is_some_and(|text| has_private_tokenizer(run_of(self.checkpoint.path()), text)) {
            let problem = "this private run has learned its tokenizer from its text, so an export \
                           would spell out words of it, whatever its epsilon";
            let remedy = "train it again, or pass --reveal-tokenizer if they may be known";
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
        self.export_revealing_tokenizer(out, format)
    }

    /// Like [`Model::export`], even if the tokenizer has words of a private text.
    ///
    /// # Errors
    /// If `out` is occupied, the format cannot describe the model, or a weight is damaged.
    pub fn export_revealing_tokenizer(
        &self,
        out: &Path,
        format: ExportFormat,
    ) -> Result<ExportSummary, ModelError> {
        if let Some(weights) = &self.pretrained {
            weights.warn_of_unused_files()?;
        }
        if let Some(base) = self.base.as_ref().filter(|_| format == ExportFormat::Adapter)
            && base.is_reconfigured()?
        {
            let problem = "the run has changed the base model's RoPE or norm_eps, which an adapter \
                           cannot record, so it would answer differently";
            return Err(Diagnostic::new(problem).with_remedy("use --format hf").into());
        }
        let profile = self.config.numerics.profile;
        let manifest = ExportManifest::new(format, profile, self.origin()?, self.lineage()?);
        let texts = TrainingTexts::with_moved_data(&self.checkpoint, Some(&self.config.data))?;
        self.export_with_manifest(out, manifest.with_texts(texts), None)
    }

    /// Writes the export that `manifest` describes. `base` replaces the name of an adapter's base.
    pub(crate) fn export_with_manifest(
        &self,
        out: &Path,
        manifest: ExportManifest,
        base: Option<BaseModelName>,
    ) -> Result<ExportSummary, ModelError> {
        let format = manifest.export;
        let Some(writer) = manifest.writer() else {
            unreachable!("a manifest is made for a writer that exists")
        };
        let note = manifest.lineage.volunteer_warning();
        publish(out, manifest, self.checkpoint.attachment(CARD_FILE)?.as_deref(), |draft| {
            let mut written = match writer {
                ExportWriter::Version3 | ExportWriter::Version4 => {
                    self.write_version_3(draft, format, note.as_deref(), base)
                }
            };
            // The user does not know the draft.
            if let Err(ModelError::Export(error)) = &mut written
                && let export::Error::Rejected { path, .. } | export::Error::Io { path, .. } = error
                && path == draft
            {
                out.clone_into(path);
            }
            written
        })
    }

    /// Audits compare these bytes with those that earlier releases wrote (tests/stored). To write
    /// others, add an [`ExportWriter`].
    fn write_version_3(
        &self,
        out: &Path,
        format: ExportFormat,
        note: Option<&str>,
        base: Option<BaseModelName>,
    ) -> Result<ExportSummary, ModelError> {
        match format {
            ExportFormat::HuggingFace { weights, max_file_bytes } => {
                self.export_directory(out, weights, max_file_bytes)
            }
            ExportFormat::Gguf(weights) => self.export_gguf(out, weights, note),
            ExportFormat::Adapter => self.export_adapter(out, base),
        }
    }

    /// What this model passes on to its exports.
    pub(crate) fn lineage(&self) -> Result<Lineage, ModelError> {
        Ok(Lineage::from_checkpoint(&self.checkpoint)?)
    }

    fn origin(&self) -> Result<ModelOrigin, ModelError> {
        if let Some(weights) = &self.pretrained {
            return Ok(ModelOrigin::Converted {
                parent: public_name(&weights.model.files.origin()),
            });
        }
        let mut origin = ModelOrigin::from_checkpoint(&self.checkpoint, Some(&self.config.data))?;
        if let (ModelOrigin::Federation(federation), Some(member)) = (&mut origin, &self.member) {
            federation.chain = NodeDir::new(&member.dir).summarize_chain(member.rounds)?;
        }
        Ok(origin)
    }

    /// The profile whose rounding makes an export the model that this one computes.
    pub(crate) fn precision(&self) -> Precision {
        self.config.numerics.precision()
    }

    /// The stored type of `weights`, and the profile whose rounding they get first.
    fn rounding(&self, weights: ExportedWeights) -> (ExportDtype, Precision) {
        let is_conversion = self.pretrained.is_some() && self.dims.lora.is_none();
        match weights {
            // Nothing was trained, so the source's own values are the model.
            ExportedWeights::Rounded(dtype) if is_conversion => (dtype, Precision::F32),
            ExportedWeights::Rounded(dtype) => (dtype, self.precision()),
            ExportedWeights::Master => (ExportDtype::F32, Precision::F32),
        }
    }

    /// What an export of its adapter calls the base model.
    fn base_name(&self) -> Result<BaseModelName, ModelError> {
        Ok(match (&self.pretrained, &self.base) {
            (Some(weights), _) => weights.name_base()?,
            (None, Some(base)) => base.name_for(&self.checkpoint)?,
            (None, None) => BaseModelName::default(),
        })
    }

    fn export_adapter(
        &self,
        dir: &Path,
        named_base: Option<BaseModelName>,
    ) -> Result<ExportSummary, ModelError> {
        if self.lineage()?.has_merged_adapter {
            tracing::warn!(
                "an earlier adapter was merged into the base model, so this one does not fit the \
                 original model; use --format hf"
            );
        }
        let base =
            named_base.map_or_else(|| self.base_name().map(BaseModelName::without_path), Ok)?;
        let saved = match (&self.pretrained, &self.base) {
            (Some(weights), _) => weights.saved_modules(),
            (None, Some(base)) => base.saved_modules()?,
            (None, None) => SavedModules::default(),
        };
        let weights = AdapterWeights {
            adapter: &|name, values| self.weights().fill_trainable(name, values),
            base: &|name, values| self.weights().fill_base(name, values),
            saved,
        };
        export_adapter(&self.checkpoint, &self.dims, &base, &weights, dir)
    }

    fn export_gguf(
        &self,
        path: &Path,
        weights: ExportedWeights,
        description: Option<&str>,
    ) -> Result<ExportSummary, ModelError> {
        let (dtype, precision) = self.rounding(weights);
        let tokenizer = self.tokenizer()?;
        let template = self.chat_template()?;
        let files = self.checkpoint.attachments()?.into_iter();
        let kept =
            Vec::from_iter(files.filter_map(|it| KeptFile::from_checkpoint(&it.name, it.bytes)));
        let contents = GgufContents {
            description,
            dims: &self.dims,
            positions: self.context_length()?,
            tokenizer,
            template: template.as_ref(),
            kept: &kept,
            stop_tokens: &self.stop_tokens()?,
            dtype,
        };
        let mut loss = MergeLoss::default();
        let mut fill = |weight: &Weight, values: &mut [f32]| {
            self.weights().fill_merged(&weight.name, values, &mut loss)?;
            round_as_computed(precision, &self.dims, &weight.name, values);
            Ok(())
        };
        let summary = write_gguf(path, &contents, &mut fill)?;
        // llama.cpp computes with the stored values.
        if dtype != ExportDtype::F32 {
            warn_of_rounded_export(&loss, dtype);
        }
        Ok(summary)
    }

    fn export_directory(
        &self,
        dir: &Path,
        weights: ExportedWeights,
        max_file_bytes: u64,
    ) -> Result<ExportSummary, ModelError> {
        let (dtype, precision) = self.rounding(weights);
        let text = if self.check_has_tokenizer().is_err() {
            // The files that the model came with are written back as they are.
            TextFiles::default()
        } else {
            TextFiles::from_tokenizer(self.tokenizer()?)
        };
        let options =
            ExportOptions { text, dtype, precision, max_file_bytes, stop: StopSignal::new() };
        let mut loss = MergeLoss::default();
        let mut fill = |weight: &Weight, values: &mut [f32]| {
            Ok(self.weights().fill_merged(&weight.name, values, &mut loss)?)
        };
        let summary = export_checkpoint(&self.checkpoint, self.dims, &options, &mut fill, dir)?;
        warn_of_rounded_export(&loss, dtype);
        Ok(summary)
    }
}
