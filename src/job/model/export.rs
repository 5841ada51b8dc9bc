//! Exports a model in the Hugging Face format, or as GGUF.

use std::path::Path;

use neuroshard_data::TextCodec;
use neuroshard_kernels::ops::Precision;
use neuroshard_train::export::{
    ExportDtype, ExportSummary, GgufContents, TOKENIZER_FILE, TextFiles, Weight, round_as_computed,
    write_gguf,
};
use neuroshard_train::train::{ExportOptions, StopSignal, export_adapter, export_checkpoint};

use super::{Model, ModelError};
use crate::job::lora::MERGED_ADAPTER_FILE;

/// Which tokenizer an export contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportedTokenizer {
    None,
    /// The one that `import --no-tokenizer` kept without using it.
    Imported,
    Checkpoint,
    Synthetic,
}

impl Model {
    /// Writes the LoRA adapter to `dir`, which must be empty or not exist.
    pub(crate) fn export_adapter(&self, dir: &Path) -> Result<ExportSummary, ModelError> {
        if self.checkpoint.manifest().file(MERGED_ADAPTER_FILE).is_some() {
            tracing::warn!(
                "an earlier adapter was merged into the base model, so this one does not fit the \
                 original model; use `export --hf`"
            );
        }
        Ok(export_adapter(&self.checkpoint, dir)?)
    }

    /// The profile whose rounding makes an export the model that this one computes.
    pub(crate) fn precision(&self) -> Precision {
        self.config.numerics.precision()
    }

    /// Writes the model to the GGUF file `path`, which must not exist.
    pub(crate) fn export_gguf(
        &self,
        path: &Path,
        dtype: ExportDtype,
        precision: Precision,
    ) -> Result<ExportSummary, ModelError> {
        let tokenizer = self.codec()?.tokenizer();
        let template = self.chat_template()?;
        let contents = GgufContents {
            name: &path.file_stem().unwrap_or_default().to_string_lossy(),
            dims: &self.dims,
            positions: self.context_length()?,
            tokenizer: tokenizer.ok_or_else(|| ModelError::SyntheticGguf(self.path().into()))?,
            template: template.as_ref(),
            stop_tokens: &self.stop_tokens()?,
            dtype,
        };
        let mut fill = |weight: &Weight, values: &mut [f32]| {
            self.weights().fill(&weight.name, values)?;
            round_as_computed(precision, &self.dims, &weight.name, values);
            Ok(())
        };
        Ok(write_gguf(path, &contents, &mut fill).map_err(neuroshard_train::train::Error::from)?)
    }

    /// Writes the model to `dir`, which must be empty or not exist, in safetensors files of at most
    /// `max_file_bytes` each.
    pub(crate) fn export(
        &self,
        dir: &Path,
        dtype: ExportDtype,
        precision: Precision,
        max_file_bytes: u64,
    ) -> Result<(ExportSummary, ExportedTokenizer), ModelError> {
        let (text, tokenizer) = match self.read_codec()? {
            TextCodec::Tokenizer(tokenizer) => {
                (TextFiles::from_tokenizer(&tokenizer), ExportedTokenizer::Checkpoint)
            }
            TextCodec::Synthetic(language) => {
                (TextFiles::from_language(&language, self.dims.vocab), ExportedTokenizer::Synthetic)
            }
        };
        let options =
            ExportOptions { text, dtype, precision, max_file_bytes, stop: StopSignal::new() };
        let mut fill =
            |weight: &Weight, values: &mut [f32]| Ok(self.weights().fill(&weight.name, values)?);
        let summary = export_checkpoint(&self.checkpoint, &options, &mut fill, dir)?;
        Ok(match self.check_has_tokenizer() {
            _ if !dir.join(TOKENIZER_FILE).exists() => (summary, ExportedTokenizer::None),
            Err(_) => (summary, ExportedTokenizer::Imported),
            Ok(()) => (summary, tokenizer),
        })
    }
}
