//! The one exporter: any model, in any format, with its card and its manifest.

use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data::Tokenizer;
use neuroshard_formats::checkpoint::Attachment;
use neuroshard_formats::export;
use neuroshard_formats::export::{
    AdapterWeights, BaseModelName, CONFIG_FILE, Contents, ExportDtype, ExportSummary, GgufContents,
    HfConfig, KeptFile, TOKENIZER_FILE, TextFiles, Weight,
};
use neuroshard_kernels::ops::Profile;
use neuroshard_model::MergeLoss;

use super::{Error, StoredWeights};
use crate::private::SECRET_NAME_FILE;
use crate::provenance::{
    CARD_FILE, ExportFormat, ExportManifest, ExportWriter, ExportedWeights, publish,
};
use crate::signals::StopSignal;

/// Exports a model, with one weight in memory at a time.
pub struct Exporter<'a> {
    model: &'a dyn StoredWeights,
    tokenizer: Option<&'a Tokenizer>,
    precision: Profile,
    /// Replaces the name of an adapter's base model.
    pub base_name: Option<BaseModelName>,
    /// Cancels the export with an error.
    pub stop: StopSignal,
    /// What rounding would lose of the adapter that has been merged.
    pub loss: MergeLoss,
}

/// The failure to supply a weight.
type FillError = Box<dyn std::error::Error + Send + Sync>;

impl ExportManifest {
    /// The manifest of an export of `model`, whose weights get the rounding of `profile`.
    pub fn for_model(
        model: &dyn StoredWeights,
        format: ExportFormat,
        profile: Profile,
    ) -> Result<Self, Error> {
        let manifest = Self::new(format, profile, model.origin()?, model.lineage()?);
        Ok(manifest.with_texts(model.texts()?))
    }
}

impl<'a> Exporter<'a> {
    /// The exporter of `model`, as `precision` computes it. Without a `tokenizer`, the files that
    /// the model came with are written back as they are.
    pub fn new(
        model: &'a dyn StoredWeights,
        tokenizer: Option<&'a Tokenizer>,
        precision: Profile,
    ) -> Self {
        let loss = MergeLoss::default();
        Self { model, tokenizer, precision, base_name: None, stop: StopSignal::new(), loss }
    }

    /// Atomically creates the export that `manifest` describes.
    pub fn write(&mut self, out: &Path, manifest: ExportManifest) -> Result<ExportSummary, Error> {
        let format = manifest.export;
        let Some(writer) = manifest.writer() else {
            unreachable!("a manifest is made for a writer that exists")
        };
        let note = manifest.lineage.volunteer_warning();
        publish(out, manifest, self.model.attachment(CARD_FILE)?.as_deref(), |draft| {
            let mut written = match writer {
                ExportWriter::Version3 | ExportWriter::Version4 => {
                    self.write_version_3(draft, format, note.as_deref())
                }
                ExportWriter::Version5 => self.write_version_5(draft, format, note.as_deref()),
            };
            // The user does not know the draft.
            if let Err(Error::Export(error)) = &mut written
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
        &mut self,
        out: &Path,
        format: ExportFormat,
        note: Option<&str>,
    ) -> Result<ExportSummary, Error> {
        match format {
            ExportFormat::HuggingFace { weights, max_file_bytes } => {
                self.write_directory(out, weights, max_file_bytes)
            }
            ExportFormat::Gguf(weights) => self.write_gguf(out, weights, note),
            ExportFormat::Adapter => self.write_adapter(out),
        }
    }

    /// Also keeps the factors of an adapter that has been merged in f32, and is computed in bf16.
    fn write_version_5(
        &mut self,
        out: &Path,
        format: ExportFormat,
        note: Option<&str>,
    ) -> Result<ExportSummary, Error> {
        let summary = self.write_version_3(out, format, note)?;
        if let ExportFormat::HuggingFace { weights, .. } = format
            && weights == ExportedWeights::Rounded(ExportDtype::F32)
            && self.precision.is_mixed_precision()
        {
            let read = |name: &str, values: &mut [f32]| self.model.read_trainable(name, values);
            export::MergedAdapter::write(out, self.model.dims(), read)?;
        }
        Ok(summary)
    }

    fn write_directory(
        &mut self,
        out: &Path,
        weights: ExportedWeights,
        max_file_bytes: u64,
    ) -> Result<ExportSummary, Error> {
        let text = self.tokenizer.map(TextFiles::from_tokenizer).unwrap_or_default();
        let contents = Contents {
            model: &HfConfig {
                dims: *self.model.dims(),
                positions: self.model.context_length()?,
                eos_token: self.tokenizer.map(Tokenizer::end_of_text),
            },
            tokenizer: &text.tokenizer,
            eos_text: text.eos_text.as_deref(),
            bos: text.bos.as_ref(),
            kept: &self.kept_files(TOKENIZER_FILE)?,
            dtype: stored_dtype(weights),
            max_file_bytes,
        };
        Ok(export::write(out, &contents, &mut |weight, values| self.fill(weights, weight, values))?)
    }

    fn write_gguf(
        &mut self,
        out: &Path,
        weights: ExportedWeights,
        description: Option<&str>,
    ) -> Result<ExportSummary, Error> {
        let model = self.model;
        let tokenizer = self.tokenizer.ok_or_else(|| Diagnostic::new("GGUF needs a tokenizer"))?;
        let template = model.chat_template()?;
        let files = model.attachments()?.into_iter();
        let kept =
            Vec::from_iter(files.filter_map(|it| KeptFile::from_checkpoint(&it.name, it.bytes)));
        let contents = GgufContents {
            description,
            dims: model.dims(),
            positions: model.context_length()?,
            tokenizer,
            template: template.as_ref(),
            kept: &kept,
            stop_tokens: &model.stop_tokens(tokenizer)?,
            dtype: stored_dtype(weights),
        };
        let mut fill = |weight: &Weight, values: &mut [f32]| self.fill(weights, weight, values);
        Ok(export::write_gguf(out, &contents, &mut fill)?)
    }

    /// Writes the adapter with the tokenizer and the chat template that it was trained with.
    fn write_adapter(&self, out: &Path) -> Result<ExportSummary, Error> {
        let model = self.model;
        if model.lineage()?.has_merged_adapter {
            tracing::warn!(
                "an earlier adapter was merged into the base model, so this one does not fit the \
                 original model; use {}",
                named("ExportFormat::HuggingFace")
            );
        }
        let base = match &self.base_name {
            Some(name) => name.clone(),
            None => model.base_name()?.without_path(),
        };
        let weights = AdapterWeights {
            adapter: &|name, values| model.read_trainable(name, values),
            base: &|name, values| model.read_base(name, values),
            saved: model.saved_modules()?,
        };
        // With a config, transformers would look for the base model's weights in `out`.
        export::write_adapter(out, model.dims(), &base, &self.kept_files(CONFIG_FILE)?, &weights)
    }

    /// Overwrites `values` with `weight`, into which any adapter is merged.
    fn fill(
        &mut self,
        weights: ExportedWeights,
        weight: &Weight,
        values: &mut [f32],
    ) -> Result<(), FillError> {
        if self.stop.is_requested() {
            return Err("the run was asked to stop".into());
        }
        self.model.read_merged(self.precision, &weight.name, values, &mut self.loss)?;
        if weights != ExportedWeights::Master {
            export::round_as_computed(self.precision, self.model.dims(), &weight.name, values);
        }
        Ok(())
    }

    /// The model's files that an export writes, without the one named `omitted`.
    fn kept_files(&self, omitted: &str) -> Result<Vec<KeptFile>, Error> {
        let mut kept = Vec::new();
        for Attachment { name, bytes } in self.model.attachments()? {
            match KeptFile::from_checkpoint(&name, bytes) {
                _ if name == omitted || name == SECRET_NAME_FILE => {}
                Some(file) => kept.push(file),
                None => {
                    tracing::warn!("not exported: {name:?} (code, weights, or of unknown kind)");
                }
            }
        }
        Ok(kept)
    }
}

/// The type in which an export stores these `weights`.
pub fn stored_dtype(weights: ExportedWeights) -> ExportDtype {
    match weights {
        ExportedWeights::Rounded(dtype) => dtype,
        ExportedWeights::Master => ExportDtype::F32,
    }
}
