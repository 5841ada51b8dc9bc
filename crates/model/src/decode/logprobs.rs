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

/// The first token with the largest logit.
pub(crate) fn likeliest(logits: &[f32]) -> u32 {
    let best = largest(logits);
    logits.iter().position(|logit| *logit == best).unwrap_or(0) as u32
}

/// The log-probability of each token, as a function of it.
pub(super) fn log_softmax(logits: &[f32]) -> impl Fn(u32) -> f64 {
    let best = f64::from(largest(logits));
    let log_sum = libm::log(sum_of_exponentials(logits, best));
    move |token| (f64::from(logits[token as usize]) - best) - log_sum
}

/// The sum of `exp(logit - best)`, in order. Logits that were bf16 have few distinct values, so the
/// terms are remembered in a table.
fn sum_of_exponentials(logits: &[f32], best: f64) -> f64 {
    let entry = |logit: f32| (logit.to_bits(), libm::exp(f64::from(logit) - best));
    let mut table = vec![entry(0.0); 1 << 12];
    let mut sum = 0.0;
    for &logit in logits {
        // The sign, four bits of the exponent, and the seven of a bf16's fraction.
        let bits = logit.to_bits();
        let known = &mut table[(((bits >> 31) << 11) | ((bits >> 16) & 0x7ff)) as usize];
        if known.0 != bits {
            *known = entry(logit);
        }
        sum += known.1;
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembered_terms_give_the_plain_sum() {
        // Values that repeat, and others that share their place in the table.
        let values = (0..9000).map(|i| (i * i % 1013) as f32 / 37.0 - 14.0);
        let mut logits = Vec::from_iter(values.flat_map(|x| [x, x.round(), x / 65_536.0]));
        logits.extend([0.0, -0.0, f32::NEG_INFINITY]);
        let best = f64::from(largest(&logits));
        let plain: f64 = logits.iter().map(|&logit| libm::exp(f64::from(logit) - best)).sum();
        assert_eq!(sum_of_exponentials(&logits, best).to_bits(), plain.to_bits());
    }
}
