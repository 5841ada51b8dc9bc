//! What a model's `generation_config.json` says about its completions. A setting with which
//! transformers 5.27 would generate other text is followed, or refused when text is generated.

use std::collections::BTreeMap;
use std::sync::Arc;

use neuroshard_model::{Sampling, TokenRules};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::fields::{FieldError, JsonFields};
use super::unsupported::is_unsupported;

/// The generation settings of a model. The default is that of a model without any.
#[derive(Clone, Debug, Default)]
pub struct GenerationConfig {
    /// Its sampling settings, if it has any.
    pub sampling: Option<Sampling>,
    /// They apply to every completion.
    pub token_rules: Arc<TokenRules>,
    max_new_tokens: Option<usize>,
    max_length: Option<usize>,
    /// The settings that are not implemented, or whose values cannot be read.
    unsupported: Vec<&'static str>,
}

/// The keys of a file, and those among them that cannot be followed.
struct Settings {
    keys: Map<String, Value>,
    unsupported: Vec<&'static str>,
}

impl GenerationConfig {
    /// Reads a `generation_config.json`, or a `config.json` that stands in for it.
    ///
    /// # Errors
    /// If it is not a JSON object, or a sampling setting is out of range.
    pub fn parse(json: &[u8]) -> Result<Self, FieldError> {
        let mut fields = JsonFields::parse(json)?;
        let count = fields.unread.len();
        let sampling = fields.sampling(Sampling::default())?;
        let keys = fields.unread;
        let sampling = (keys.len() < count).then_some(sampling);
        let mut unsupported = Vec::from_iter(MISSING.split(' ').chain(WHEN_SAMPLING.split(' ')));
        unsupported.push(CONTRASTIVE_SEARCH);
        unsupported.retain(|name| keys.get(*name).is_some_and(|it| is_unsupported(name, it)));
        let mut settings = Settings { keys, unsupported };
        Ok(Self {
            sampling,
            token_rules: Arc::new(settings.token_rules()),
            max_new_tokens: settings.read("max_new_tokens"),
            max_length: settings.read("max_length").filter(|it| *it != SAVED_DEFAULT_LENGTH),
            unsupported: settings.unsupported,
        })
    }

    /// The model's limit on the tokens after a prompt of `prompt_tokens`. It counts unless the user
    /// sets one, as she does with a prompt beyond `max_length`.
    pub fn max_tokens(&self, prompt_tokens: usize) -> usize {
        let room = self.max_length.map(|length| length.saturating_sub(prompt_tokens));
        self.max_new_tokens.or(room).filter(|tokens| *tokens > 0).unwrap_or(usize::MAX)
    }

    /// A setting that cannot be followed, and that would change a completion with `sampling`.
    pub fn find_unsupported(&self, sampling: &Sampling) -> Option<&'static str> {
        let is_greedy = sampling.temperature == 0.0;
        self.unsupported.iter().copied().find(|&name| match name {
            CONTRASTIVE_SEARCH => is_greedy && sampling.top_k != 1,
            _ => !is_greedy || WHEN_SAMPLING.split(' ').all(|it| it != name),
        })
    }
}

impl Settings {
    fn token_rules(&mut self) -> TokenRules {
        if let Some(token) = self.keys.get_mut(FORCED_END).filter(|it| it.is_number()) {
            *token = vec![token.take()].into();
        }
        let biases: Vec<(Vec<u32>, f64)> = self.read("sequence_bias").unwrap_or_default();
        TokenRules {
            // Of equal sequences, the last one counts.
            sequence_bias: Vec::from_iter(BTreeMap::from_iter(biases)),
            no_repeat_ngram_size: self.read("no_repeat_ngram_size").unwrap_or(0),
            bad_words_ids: self.read("bad_words_ids").unwrap_or_default(),
            min_length: self.read("min_length").unwrap_or(0),
            min_new_tokens: self.read("min_new_tokens"),
            forced_bos_token_id: self.read("forced_bos_token_id"),
            forced_eos_token_id: self.read(FORCED_END).unwrap_or_default(),
            suppress_tokens: self.read("suppress_tokens").unwrap_or_default(),
            begin_suppress_tokens: self.read("begin_suppress_tokens").unwrap_or_default(),
        }
    }

    /// A value of another type is no error yet, because an audit of a completion does not need it.
    fn read<T: DeserializeOwned>(&mut self, name: &'static str) -> Option<T> {
        let value = serde_json::from_value(self.keys.remove(name)?).ok();
        if value.is_none() {
            self.unsupported.push(name);
        }
        value
    }
}

/// Decoding methods, logits processors and stopping criteria that are not implemented.
const MISSING: &str = "num_beams guidance_scale encoder_repetition_penalty \
    encoder_no_repeat_ngram_size exponential_decay_length_penalty constraints force_words_ids \
    dola_layers token_healing watermarking_config stop_strings max_time";
/// The same, but greedy decoding does not use them.
const WHEN_SAMPLING: &str = "typical_p top_h epsilon_cutoff eta_cutoff";
/// Only greedy decoding with several candidates uses it.
const CONTRASTIVE_SEARCH: &str = "penalty_alpha";
const FORCED_END: &str = "forced_eos_token_id";
/// Older versions of transformers saved their default `max_length` with every model.
const SAVED_DEFAULT_LENGTH: usize = 20;
