//! Loads a model for serving, or for auditing a served completion.

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_serve::{ModelIdentity, ServedModel, TokenTrie, read_generation_config};
use neuroshard_train::export::{CONFIG_FILE, GENERATION_CONFIG, generation_config};
use neuroshard_train::model::{PackedModel, Sampling};

use super::{Model, ModelError};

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
        let tokenizer = self.read_tokenizer()?;
        let weights = match &self.pretrained {
            Some(weights) => weights.hash()?,
            None => self.checkpoint.state_roots().weights,
        };
        let identity = ModelIdentity {
            precision: self.config.numerics.precision(),
            dims: &self.dims,
            weights,
            text: tokenizer.hash(),
            stop_tokens: &stop_tokens,
        };
        Ok(ServedModel {
            name: default_name(&self.name()),
            hash: identity.hash(),
            packed,
            kernels: self.kernels.clone(),
            chat: self.chat_template()?,
            sampling: self.recommended_sampling()?.unwrap_or_default(),
            tokenizer,
            stop_tokens,
            context,
            token_trie: TokenTrie::default(),
        })
    }

    /// The sampling settings of the model's `generation_config.json`, if it has any. As in
    /// transformers, a model without that file may have them in its `config.json`.
    pub(super) fn recommended_sampling(&self) -> Result<Option<Sampling>, ModelError> {
        let json = match self.checkpoint.attachment(GENERATION_CONFIG)? {
            Some(json) => Some(json),
            None => {
                self.checkpoint.attachment(CONFIG_FILE)?.map(|it| generation_config(&it).into())
            }
        };
        let sampling = json.map_or(Ok(None), |json| read_generation_config(&json));
        sampling.map_err(|why| {
            Diagnostic::new(format!(
                "{}: generation_config.json: {}",
                self.path().display(),
                why.message
            ))
            .with_remedy("correct that file in the Hugging Face model")
            .into()
        })
    }
}

/// The model's `name`, in characters that need no quoting.
fn default_name(name: &str) -> String {
    let name = name.replace(|c: char| !(c.is_ascii_alphanumeric() || "._-/".contains(c)), "-");
    if name.is_empty() { "neuroshard".into() } else { name }
}
