//! [`DecodingRequest`]: a prompt, and how the tokens after it are chosen.

use std::sync::Arc;

use neuroshard_base::rng::{Address, Purpose};

use crate::{CacheScope, LogitBias, Sampling, TokenLogprobs, TokenRules, sample_token};

/// A prompt to complete.
#[derive(Clone, Debug, Default)]
pub struct DecodingRequest {
    /// At least one token.
    pub prompt: Vec<u32>,
    /// Seed of the random numbers. Number i is at (seed, `Sampling`, step 0, index i).
    pub seed: u64,
    /// The rule by which tokens are chosen.
    pub sampling: Sampling,
    /// Is added to the logits before sampling.
    pub logit_bias: Arc<LogitBias>,
    /// They apply before the bias.
    pub token_rules: Arc<TokenRules>,
    /// Maximum number of new tokens.
    pub max_tokens: usize,
    /// If set, every sampled token is scored, with this many alternatives.
    pub logprobs: Option<usize>,
    /// The same for every token of the prompt but the first.
    pub prompt_logprobs: Option<usize>,
    /// Its client: whose turn it waits for, and whose prefills it may reuse. It
    /// does not affect the completion.
    pub scope: CacheScope,
    /// Whether each token takes a pass, so that their timing does not show which were guessed.
    pub no_guesses: bool,
}

impl DecodingRequest {
    /// The token after the new ones in `output`, for the logits there, and its score if requested.
    /// With a `mask`, token `t` can only be chosen if bit `t % 32` of word `t / 32` is set.
    pub fn choose(
        &self,
        logits: &[f32],
        output: &[u32],
        stop_tokens: &[u32],
        mask: Option<&[u32]>,
    ) -> (u32, Option<TokenLogprobs>) {
        let index = output.len() as u64;
        let address = Address { seed: self.seed, purpose: Purpose::Sampling, step: 0, index };
        let allowed = self.token_rules.apply(logits, self, output, stop_tokens);
        let mut adjusted = self.sampling.adjust(&allowed, &self.logit_bias, &self.prompt, output);
        if let Some(mask) = mask {
            for (token, logit) in adjusted.to_mut().iter_mut().enumerate() {
                if mask.get(token / 32).is_none_or(|word| (word >> (token % 32)) & 1 == 0) {
                    *logit = f32::NEG_INFINITY;
                }
            }
        }
        let token = sample_token(&adjusted, self.sampling, address.uniform_f64());
        (token, self.logprobs.map(|top| TokenLogprobs::from_logits(logits, token, top)))
    }

    /// Maximum length of the sequence.
    pub(super) fn positions(&self) -> usize {
        self.prompt.len().saturating_add(self.max_tokens)
    }

    /// The capacity for its KV cache when that has `tokens`. Most chats allow a whole context and
    /// use little of it, so the cache grows as it fills.
    pub(super) fn capacity(&self, tokens: usize) -> usize {
        (tokens + 1).next_multiple_of(GROWTH_TOKENS).min(self.positions())
    }
}

/// A KV cache grows by this many tokens. The copy costs about as much as attending to it once.
const GROWTH_TOKENS: usize = 256;
