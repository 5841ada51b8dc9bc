//! The log-probabilities of a token and of its likeliest alternatives
//! (docs/internals/arithmetic.md, section 19).

use super::sampling::{largest, token_of, top_ranks};

/// A token's log-probability under the model: no temperature, penalty or bias is applied.
#[derive(Clone, Debug, PartialEq)]
pub struct TokenLogprobs {
    pub token: u32,
    /// The natural logarithm of its probability.
    pub logprob: f64,
    /// The likeliest tokens at its position and their log-probabilities, the best first.
    pub top: Vec<(u32, f64)>,
}

impl TokenLogprobs {
    /// Scores `token`, which must be in the vocabulary, and the `top` likeliest tokens.
    pub fn from_logits(logits: &[f32], token: u32, top: usize) -> Self {
        let logprob = log_softmax(logits);
        let ranks = top_ranks(logits, top);
        let top = ranks.iter().map(|&rank| (token_of(rank), logprob(token_of(rank)))).collect();
        Self { token, logprob: logprob(token), top }
    }
}

/// The log-probability of each token, as a function of it.
pub(super) fn log_softmax(logits: &[f32]) -> impl Fn(u32) -> f64 {
    let best = f64::from(largest(logits));
    let sum: f64 = logits.iter().map(|&logit| libm::exp(f64::from(logit) - best)).sum();
    let log_sum = libm::log(sum);
    move |token| (f64::from(logits[token as usize]) - best) - log_sum
}
