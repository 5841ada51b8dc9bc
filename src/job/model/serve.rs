//! Loads a model for serving, or for auditing a served completion.

use std::path::Path;

use neuroshard_node::serve::{ModelIdentity, ServedModel, read_generation_config};
use neuroshard_train::model::{PackedModel, Sampling};

use super::{Model, ModelError, run_of};

impl Model {
    /// Loads the model for at most `context` tokens of prompt and completion together.
    #[doc(hidden)]
    pub fn load_served(&self, context: usize) -> Result<ServedModel, ModelError> {
        self.served(self.load_packed(context)?, context)
    }

    /// The model for serving, with these weights.
    pub(crate) fn served(
        &self,
        packed: PackedModel,
        context: usize,
    ) -> Result<ServedModel, ModelError> {
        let stop_tokens = self.stop_tokens()?;
        let codec = self.read_codec()?;
        let identity = ModelIdentity {
            precision: self.config.numerics.precision(),
            dims: &self.dims,
            weights: self.checkpoint.state_roots().weights,
            text: codec.hash(),
            stop_tokens: &stop_tokens,
        };
        Ok(ServedModel {
            name: default_name(self.path()),
            hash: identity.hash(),
            packed,
            kernels: self.kernels.clone(),
            chat: self.chat_template()?,
            sampling: self.recommended_sampling()?.unwrap_or_default(),
            codec,
            stop_tokens,
            context,
        })
    }

    /// The sampling settings of the model's `generation_config.json`, if it has any.
    pub(super) fn recommended_sampling(&self) -> Result<Option<Sampling>, ModelError> {
        let json = self.checkpoint.attachment(neuroshard_train::export::GENERATION_CONFIG)?;
        let sampling = json.map_or(Ok(None), |json| read_generation_config(&json));
        sampling.map_err(|why| ModelError::GenerationConfig(self.path().to_owned(), why.message))
    }
}

/// The name of the run's or checkpoint's directory, in characters that need no quoting.
fn default_name(checkpoint: &Path) -> String {
    let dir = run_of(checkpoint).unwrap_or(checkpoint);
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let name = name.replace(|c: char| !(c.is_ascii_alphanumeric() || "._-".contains(c)), "-");
    if name.is_empty() { "neuroshard".into() } else { name }
}
