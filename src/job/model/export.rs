//! Exports a model in the Hugging Face format.

use std::path::Path;

use super::{Model, ModelError};
use crate::data::TextCodec;
use crate::export::{ExportDtype, ExportSummary, TOKENIZER_FILE, TextFiles};
use crate::train::{ExportOptions, StopSignal, export_checkpoint};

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
    /// Writes the model to `dir`, which must be empty or not exist, in safetensors files of at most
    /// `max_file_bytes` each.
    pub(crate) fn export(
        &self,
        dir: &Path,
        dtype: ExportDtype,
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
        let (seq_len, stop) = (self.config.train.seq_len, StopSignal::new());
        let options = ExportOptions { text, seq_len, dtype, max_file_bytes, stop };
        let summary = export_checkpoint(&self.checkpoint, &options, dir)?;
        Ok(match self.check_has_tokenizer() {
            _ if !dir.join(TOKENIZER_FILE).exists() => (summary, ExportedTokenizer::None),
            Err(_) => (summary, ExportedTokenizer::Imported),
            Ok(()) => (summary, tokenizer),
        })
    }
}
