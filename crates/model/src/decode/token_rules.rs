//! The rules with which a model's `generation_config.json` bans, favors or forces tokens. They have
//! the names, the meaning and the order of the logits processors of transformers
//! (docs/internals/arithmetic.md, section 19).

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::DecodingRequest;

/// Which tokens may follow a text. The default allows all.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TokenRules {
    /// What is added to the logit of a token that would complete its sequence.
    pub sequence_bias: Vec<(Vec<u32>, f64)>,
    /// No sequence of this many tokens occurs twice, the prompt included. 0: no limit.
    pub no_repeat_ngram_size: usize,
    /// Sequences that are never completed. A single stop token does not count.
    pub bad_words_ids: Vec<Vec<u32>>,
    /// The text does not stop before it has this many tokens, the prompt included.
    pub min_length: usize,
    /// The same without the prompt. It replaces `min_length`.
    pub min_new_tokens: Option<usize>,
    /// The token that follows a prompt of one token.
    pub forced_bos_token_id: Option<u32>,
    /// The candidates for the last token that the limit allows.
    pub forced_eos_token_id: Vec<u32>,
    /// Tokens that are never generated.
    pub suppress_tokens: Vec<u32>,
    /// Tokens that are not generated first.
    pub begin_suppress_tokens: Vec<u32>,
}

/// A logit that no penalty or temperature outweighs. It is finite, so that a schema which allows
/// only banned tokens still gets one of its own.
pub const BANNED_LOGIT: f32 = -1e9;

impl TokenRules {
    /// Whether there are no rules.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The logits that follow the prompt of `request` and the `output` so far, under these rules.
    pub(super) fn apply<'a>(
        &self,
        logits: &'a [f32],
        request: &DecodingRequest,
        output: &[u32],
        stop_tokens: &[u32],
    ) -> Cow<'a, [f32]> {
        if self.is_empty() {
            return Cow::Borrowed(logits);
        }
        let mut logits = logits.to_vec();
        let text = [&request.prompt, output].concat();
        for (sequence, bias) in &self.sequence_bias {
            if let Some(logit) = completing(sequence, &text).and_then(|it| logits.get_mut(it)) {
                *logit += *bias as f32;
            }
        }
        self.ban_sequences(&mut logits, &text, stop_tokens);
        if self.min_new_tokens.map_or(text.len() < self.min_length, |least| output.len() < least) {
            set(&mut logits, stop_tokens, BANNED_LOGIT);
        }
        if text.len() == 1 {
            force(&mut logits, self.forced_bos_token_id.as_slice());
        }
        if output.len() + 1 == request.max_tokens {
            force(&mut logits, &self.forced_eos_token_id);
        }
        set(&mut logits, &self.suppress_tokens, BANNED_LOGIT);
        let has_forced_start = request.prompt.len() == 1 && self.forced_bos_token_id.is_some();
        if output.len() == usize::from(has_forced_start) {
            set(&mut logits, &self.begin_suppress_tokens, BANNED_LOGIT);
        }
        Cow::Owned(logits)
    }

    /// Bans the tokens with which `text` would end in a repetition or a bad word.
    fn ban_sequences(&self, logits: &mut [f32], text: &[u32], stop_tokens: &[u32]) {
        let size = self.no_repeat_ngram_size;
        let ngrams = (size > 0).then(|| text.windows(size)).into_iter().flatten();
        let words = self.bad_words_ids.iter().map(Vec::as_slice);
        let words = words.filter(|word| !matches!(word, [only] if stop_tokens.contains(only)));
        for token in ngrams.chain(words).filter_map(|sequence| completing(sequence, text)) {
            if let Some(logit) = logits.get_mut(token) {
                *logit = BANNED_LOGIT;
            }
        }
    }
}

/// The last token of `sequence`, if `text` ends with the others.
fn completing(sequence: &[u32], text: &[u32]) -> Option<usize> {
    let (&last, before) = sequence.split_last()?;
    text.ends_with(before).then_some(last as usize)
}

fn set(logits: &mut [f32], tokens: &[u32], value: f32) {
    for &token in tokens {
        if let Some(logit) = logits.get_mut(token as usize) {
            *logit = value;
        }
    }
}

/// Leaves only `tokens`, if there are any.
fn force(logits: &mut [f32], tokens: &[u32]) {
    if !tokens.is_empty() {
        logits.fill(BANNED_LOGIT);
        set(logits, tokens, 0.0);
    }
}
