//! Loads a model for serving, or for auditing a served completion.

use neuroshard_model::PackedModel;
use neuroshard_run::job::{Model, ModelError};

use crate::{ModelIdentity, ServedModel, TokenTrie};

/// Loads `model` for at most `context` tokens of prompt and completion together.
pub fn load_served(model: &Model, context: usize) -> Result<ServedModel, ModelError> {
    to_served(model, model.load_packed(context)?, context)
}

/// The `model` for serving, with these weights.
pub fn to_served(
    model: &Model,
    packed: PackedModel,
    context: usize,
) -> Result<ServedModel, ModelError> {
    let stop_tokens = model.stop_tokens()?;
    let tokenizer = model.read_tokenizer()?;
    let weights = model.weights().hash()?;
    let identity = ModelIdentity {
        precision: model.config.numerics.profile,
        dims: &model.loader().dims(),
        weights,
        text: tokenizer.hash(),
        stop_tokens: &stop_tokens,
    };
    Ok(ServedModel {
        name: default_name(&model.name()),
        hash: identity.hash(),
        packed,
        kernels: model.kernels.clone(),
        chat: model.chat_template()?,
        generation: model.generation_config()?,
        tokenizer,
        stop_tokens,
        context,
        token_trie: TokenTrie::default(),
    })
}

/// The model's `name`, in characters that need no quoting.
fn default_name(name: &str) -> String {
    let name = name.replace(|c: char| !(c.is_ascii_alphanumeric() || "._-/".contains(c)), "-");
    if name.is_empty() { "neuroshard".into() } else { name }
}
