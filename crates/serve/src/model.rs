//! A loaded model, and the identity that receipts commit to.

use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_data::{
    Chat, ChatMessage, ChatPrompt, ChatTemplate, DataError, OutputFormat, Tokenizer, ToolCallFormat,
};
use neuroshard_formats::checkpoint::ARITHMETIC;
use neuroshard_formats::generation::GenerationConfig;
use neuroshard_kernels::ops::{Kernels, Profile};
use neuroshard_model::{Dims, PackedModel};

use super::output_options::OutputOptions;
use super::{ApiEndpoint, TokenTrie};

/// A model that is ready to serve.
pub struct ServedModel {
    /// The model name that clients request.
    pub name: String,
    /// See [`ModelIdentity::hash`].
    pub hash: Hash,
    pub kernels: Arc<dyn Kernels>,
    pub packed: PackedModel,
    /// Converts text to tokens and back.
    pub tokenizer: Tokenizer,
    /// The tokens that end a completion.
    pub stop_tokens: Vec<u32>,
    /// How messages become a prompt. A base model has none.
    pub chat: Option<ChatTemplate>,
    /// The settings that a request does not give.
    pub generation: GenerationConfig,
    /// The maximum length of prompt plus completion, in tokens.
    pub context: usize,
    pub token_trie: TokenTrie,
}

impl ServedModel {
    /// The prompt for the reply to `chat`. A base model gets one line per message, and
    /// continues the last one.
    pub(super) fn chat_prompt(&self, chat: &Chat) -> Result<ChatPrompt, DataError> {
        if let Some(template) = &self.chat {
            return template.prompt(&self.tokenizer, chat);
        }
        let lines: Vec<_> = chat.messages.iter().map(ChatMessage::content_with_calls).collect();
        let fields = chat.messages.iter().flat_map(ChatMessage::other_fields);
        let fields = fields.map(|name| format!("messages[].{name}"));
        Ok(ChatPrompt {
            tokens: self.tokenizer.encode_plain_prompt(&lines.join("\n"))?,
            omitted: fields.chain(chat.unused_variables(|_| false)).collect(),
        })
    }

    /// How the model writes tool calls, if its template shows that.
    pub(super) fn tool_call_format(&self) -> Option<&ToolCallFormat> {
        self.chat.as_ref()?.tool_call_format(&self.tokenizer)
    }

    /// The markup to parse in an answer. `None` if it is plain text.
    pub(super) fn output_format(
        &self,
        endpoint: ApiEndpoint,
        options: &OutputOptions,
    ) -> Option<OutputFormat> {
        let mut format = self.chat.as_ref().map(ChatTemplate::output_format);
        if !options.tools.is_empty() {
            let calls = self.tool_call_format().cloned().unwrap_or_default();
            format.get_or_insert_default().tool_calls = Some(calls);
        }
        format.filter(|_| endpoint == ApiEndpoint::ChatCompletions)
    }

    /// The text of a prompt.
    pub(super) fn prompt_text(&self, prompt: &[u32]) -> Result<String, DataError> {
        self.tokenizer.decode(&prompt[self.hidden_tokens(prompt)..])
    }

    /// How many tokens at the start of a prompt have no text, because the client did not write
    /// them: the tokenizer's BOS, or the token that stands for an empty prompt.
    pub(super) fn hidden_tokens(&self, prompt: &[u32]) -> usize {
        match self.tokenizer.bos() {
            _ if prompt == [self.tokenizer.end_of_text()] => 1,
            bos if prompt.starts_with(bos) => bos.len(),
            _ => 0,
        }
    }
}

/// Everything that determines a model's completions, on any machine.
#[derive(Clone, Copy, Debug)]
pub struct ModelIdentity<'a> {
    /// The profile. In the hash it follows the version of docs/internals/arithmetic.md.
    pub precision: Profile,
    pub dims: &'a Dims,
    /// The Merkle root of the weights, as in a run's segment receipts.
    pub weights: Hash,
    /// The hash of the tokenizer.
    pub text: Hash,
    /// The tokens that end a completion.
    pub stop_tokens: &'a [u32],
}

impl ModelIdentity<'_> {
    /// Hashes all fields in order: integers as little-endian u64, floats as their bits, lists
    /// prefixed with their length. The order of the stop tokens does not matter. The options of the
    /// architecture come last, if there are any.
    pub fn hash(&self) -> Hash {
        let Self { precision, dims, weights, text, stop_tokens } = self;
        let mut hasher = Hasher::new(Domain::Model);
        hasher.update(&u64::from(ARITHMETIC).to_le_bytes());
        let precision = precision.name().as_bytes();
        hasher.update(&(precision.len() as u64).to_le_bytes()).update(precision);
        let Dims { width, layers, heads, kv_heads, head_dim, ffn, vocab, .. } = **dims;
        for extent in [width, layers, heads, kv_heads, head_dim, ffn, vocab] {
            hasher.update(&(extent as u64).to_le_bytes());
        }
        let fractions = [u64::from(dims.norm_eps.to_bits()), dims.rope_base.to_bits()];
        for word in [u64::from(dims.tied)].into_iter().chain(fractions) {
            hasher.update(&word.to_le_bytes());
        }
        hasher.update(weights.as_bytes()).update(text.as_bytes());
        let mut stop_tokens = stop_tokens.to_vec();
        stop_tokens.sort_unstable();
        stop_tokens.dedup();
        hasher.update(&(stop_tokens.len() as u64).to_le_bytes());
        for token in stop_tokens {
            hasher.update(&u64::from(token).to_le_bytes());
        }
        for word in dims.option_words() {
            hasher.update(&word.to_le_bytes());
        }
        hasher.finish()
    }
}
