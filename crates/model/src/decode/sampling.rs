//! Chooses the next token from the logits: bias, penalties, temperature, top-k, top-p and min-p, in
//! this order (docs/internals/arithmetic.md, section 19).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// How to choose the next token. The default samples from the model's own distribution.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sampling {
    /// The logits are divided by this. 0: always the most likely token.
    pub temperature: f64,
    /// Only the `top_k` most likely tokens can be chosen. 0: all.
    pub top_k: usize,
    /// Only the most likely tokens with at least this probability together can be chosen. 1: all.
    pub top_p: f64,
    /// Only tokens with at least this fraction of the best one's probability can be chosen. 0: all.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub min_p: f64,
    /// Divides the positive logits of the tokens in the prompt or the completion, and multiplies
    /// the negative ones (Keskar et al. 2019). 1: none.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub repetition_penalty: f64,
    /// Subtracted from a token's logit for each time that it is in the completion.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub frequency_penalty: f64,
    /// Subtracted from a token's logit if it is in the completion.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub presence_penalty: f64,
    /// If set, the penalties see only this many of the latest tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub penalty_window: Option<usize>,
}

/// What is added to the logits of some tokens.
pub type LogitBias = BTreeMap<u32, f64>;

impl Default for Sampling {
    fn default() -> Self {
        Self {
            temperature: 1.0,
            top_k: 0,
            top_p: 1.0,
            min_p: 0.0,
            repetition_penalty: 1.0,
            frequency_penalty: 0.0,
            presence_penalty: 0.0,
            penalty_window: None,
        }
    }
}

impl Sampling {
    /// The name and the range of the first setting that is out of range.
    pub fn find_invalid(&self) -> Option<(&'static str, RangeInclusive<f64>)> {
        let settings = [
            ("temperature", self.temperature, 0.0..=100.0),
            ("top_p", self.top_p, 0.0..=1.0),
            ("min_p", self.min_p, 0.0..=1.0),
            ("repetition_penalty", self.repetition_penalty, 0.01..=100.0),
            ("frequency_penalty", self.frequency_penalty, -2.0..=2.0),
            ("presence_penalty", self.presence_penalty, -2.0..=2.0),
        ];
        let invalid = settings.into_iter().find(|(_, value, range)| !range.contains(value));
        invalid.map(|(name, _, range)| (name, range))
    }

    /// Whether earlier tokens change the logits.
    pub fn has_penalty(&self) -> bool {
        (self.repetition_penalty, self.frequency_penalty, self.presence_penalty) != (1.0, 0.0, 0.0)
    }

    /// The logits with the bias, and with the penalties for `prompt` and the `output` so far.
    pub(super) fn adjust<'a>(
        &self,
        logits: &'a [f32],
        bias: &LogitBias,
        prompt: &[u32],
        output: &[u32],
    ) -> Cow<'a, [f32]> {
        let mut logits = Cow::Borrowed(logits);
        for (&token, &bias) in bias {
            if let Some(logit) = logits.to_mut().get_mut(token as usize) {
                *logit += bias as f32;
            }
        }
        if !self.has_penalty() {
            return logits;
        }
        // For each token seen, how often it is in the output.
        let mut counts = vec![None; logits.len()];
        let latest = output.iter().rev().chain(prompt.iter().rev());
        for (age, &token) in latest.take(self.penalty_window.unwrap_or(usize::MAX)).enumerate() {
            *counts[token as usize].get_or_insert(0) += u32::from(age < output.len());
        }
        let repetition = self.repetition_penalty as f32;
        for (logit, count) in logits.to_mut().iter_mut().zip(counts) {
            let Some(count) = count else { continue };
            *logit = if *logit < 0.0 { *logit * repetition } else { *logit / repetition };
            if count > 0 {
                *logit -= self.frequency_penalty as f32 * count as f32;
                *logit -= self.presence_penalty as f32;
            }
        }
        logits
    }
}

/// The token for the random number `uniform` in `[0, 1)`.
///
/// Tokens with equal logits are ranked by number. Sums are in f64, in order of rank.
pub fn sample_token(logits: &[f32], sampling: Sampling, uniform: f64) -> u32 {
    if sampling.temperature <= 0.0 {
        return ranks(logits).min().map_or(0, token_of);
    }
    sample_likely(logits, sampling, uniform).unwrap_or_else(|| {
        let count = if sampling.top_k == 0 { logits.len() } else { sampling.top_k };
        sample_ranked(logits, &top_ranks(logits, count), sampling, uniform)
    })
}

/// The [`rank`]s of the `count` likeliest tokens, in order.
pub(super) fn top_ranks(logits: &[f32], count: usize) -> Vec<u64> {
    let mut ranked: Vec<u64> = ranks(logits).collect();
    if count < ranked.len() {
        ranked.select_nth_unstable(count);
        ranked.truncate(count);
    }
    ranked.sort_unstable();
    ranked
}

/// Exact sampling over all eligible tokens, in rank order.
fn sample_ranked(logits: &[f32], ranked: &[u64], sampling: Sampling, uniform: f64) -> u32 {
    let Some(&first) = ranked.first() else { return 0 };
    let weights = weights(logits, ranked, f64::from(logits[token_of(first) as usize]), sampling);
    let total: f64 = weights.iter().sum();
    let mut kept = 0.0;
    let mut count = 0;
    for weight in &weights {
        if count > 0 && *weight < sampling.min_p {
            break;
        }
        kept += weight;
        count += 1;
        if kept >= sampling.top_p * total {
            break;
        }
    }
    let mut left = uniform * kept;
    for (&rank, weight) in ranked.iter().zip(&weights).take(count) {
        left -= weight;
        if left < 0.0 {
            return token_of(rank);
        }
    }
    token_of(ranked[count - 1])
}

/// A fast path with the same result, which skips unlikely tokens by bounding the total weight.
/// `None` in the rare case that the bounds are inconclusive.
fn sample_likely(logits: &[f32], sampling: Sampling, uniform: f64) -> Option<u32> {
    if sampling.top_k > 0 {
        return None;
    }
    let best = largest(logits);
    let sums = sum_by_exponent(approximate_weights(logits, best, sampling.temperature));
    let total: f64 = sums.iter().sum();
    if !total.is_finite() {
        return None;
    }
    let low = total * (1.0 - TOTAL_ERROR);
    let high = total * (1.0 + TOTAL_ERROR);
    // The likely tokens weigh more than top_p, or all but a thousandth.
    let enough = sampling.top_p.min(0.999) * high;
    let mut exponent = sums.len();
    let mut likely = 0.0;
    while exponent > 0 && likely <= enough {
        exponent -= 1;
        likely += sums[exponent];
    }
    // With min-p, they are all that it may keep, with a margin for rounding.
    let has_min_p = sampling.min_p > 0.0;
    let exponent =
        if has_min_p { libm::log2(sampling.min_p.min(1.0)) - 1.0 } else { exponent as f64 - 126.0 };
    let least = f64::from(best) + sampling.temperature * exponent * std::f64::consts::LN_2;
    let mut ranked: Vec<u64> =
        ranks(logits).filter(|&rank| f64::from(logits[token_of(rank) as usize]) >= least).collect();
    ranked.sort_unstable();
    let mut weights = weights(logits, &ranked, f64::from(best), sampling);
    let cut = weights.iter().position(|&weight| weight < sampling.min_p);
    weights.truncate(cut.map_or(ranked.len(), |cut| cut.max(1)));
    let mut kept = 0.0;
    let mut count = has_min_p.then_some(weights.len());
    for (weight, i) in weights.iter().zip(1..) {
        kept += weight;
        if kept >= sampling.top_p * high {
            count = Some(i);
            break;
        }
        if kept >= sampling.top_p * low {
            return None;
        }
    }
    // Rounding is monotonic, so the exact value stays between the bounds.
    let (mut least_left, mut most_left) = match count {
        Some(_) => (uniform * kept, uniform * kept),
        None => (uniform * (sampling.top_p * low), uniform * high),
    };
    for (&rank, weight) in ranked.iter().zip(&weights).take(count.unwrap_or(ranked.len())) {
        least_left -= weight;
        most_left -= weight;
        if most_left < 0.0 {
            return Some(token_of(rank));
        }
        if least_left < 0.0 {
            return None;
        }
    }
    count.and_then(|count| ranked[..count].last()).copied().map(token_of)
}

/// Sums weights of at most 1 by their exponent. The last bin is for NaN.
fn sum_by_exponent(weights: Vec<f64>) -> [f64; 128] {
    let mut sums = [0.0; 128];
    for weight in weights {
        let exponent = (weight.to_bits() >> 52) as usize;
        sums[exponent.saturating_sub(1023 - 126).min(127)] += weight;
    }
    sums
}

/// The weight of each token of `ranked`. That of the best one is 1.
fn weights(logits: &[f32], ranked: &[u64], best: f64, sampling: Sampling) -> Vec<f64> {
    let logit = |&rank: &u64| f64::from(logits[token_of(rank) as usize]);
    ranked.iter().map(|rank| libm::exp((logit(rank) - best) / sampling.temperature)).collect()
}

/// The largest logit, eight at a time so that it vectorizes.
pub(super) fn largest(logits: &[f32]) -> f32 {
    let mut best = [f32::NEG_INFINITY; 8];
    for eight in logits.chunks(8) {
        for (best, &x) in best.iter_mut().zip(eight) {
            *best = if x > *best { x } else { *best };
        }
    }
    best.into_iter().fold(f32::NEG_INFINITY, f32::max)
}

/// The weights of all tokens. Their sum has a relative error below [`TOTAL_ERROR`].
fn approximate_weights(logits: &[f32], best: f32, temperature: f64) -> Vec<f64> {
    let best = f64::from(best);
    let scale = 1.0 / temperature;
    logits.iter().map(|&x| approximate_exp((f64::from(x) - best) * scale)).collect()
}

/// Branch-free `exp(x)` for `x <= 0`, clamped at about 1e-37. NaN is preserved.
fn approximate_exp(x: f64) -> f64 {
    let x = if x < -85.0 { -85.0 } else { x };
    // Adding 1.5 * 2^52 rounds to an integer, which is then in the lowest bits.
    let rounding = 6_755_399_441_055_744.0;
    let shifted = x * std::f64::consts::LOG2_E + rounding;
    let rest = x - (shifted - rounding) * std::f64::consts::LN_2;
    let power = f64::from_bits((shifted.to_bits() << 52).wrapping_add(1.0f64.to_bits()));
    let mut sum = 1.0 / 362_880.0;
    for factor in [1.0 / 40_320.0, 1.0 / 5040.0, 1.0 / 720.0, 1.0 / 120.0, 1.0 / 24.0, 1.0 / 6.0] {
        sum = sum * rest + factor;
    }
    (((sum * rest + 0.5) * rest + 1.0) * rest + 1.0) * power
}

fn ranks(logits: &[f32]) -> impl Iterator<Item = u64> {
    logits.iter().zip(0..).map(|(&logit, token)| rank(logit, token))
}

/// A sort key that is smaller for likelier tokens. Sorting keys is several times faster than an
/// indirect sort.
fn rank(logit: f32, token: u32) -> u64 {
    // As `f32::total_cmp`: negative numbers are in reverse order.
    let bits = logit.to_bits();
    let ascending = if bits >> 31 == 0 { bits | 1 << 31 } else { !bits };
    u64::from(!ascending) << 32 | u64::from(token)
}

/// The token of a [`rank`].
pub(super) fn token_of(rank: u64) -> u32 {
    rank as u32
}

fn one() -> f64 {
    1.0
}

fn is_one(x: &f64) -> bool {
    *x == 1.0
}

fn is_zero(x: &f64) -> bool {
    *x == 0.0
}

/// A bound for the relative error of the sum of [`approximate_weights`]. That of the exact sum is
/// much smaller.
const TOTAL_ERROR: f64 = 1e-9;

#[cfg(test)]
mod tests {
    use super::*;

    const LOGITS: [f32; 4] = [0.0, 2.0, 1.0, 2.0];

    fn with(temperature: f64, top_k: usize, top_p: f64, uniform: f64) -> u32 {
        sample_token(
            &LOGITS,
            Sampling { temperature, top_k, top_p, ..Sampling::default() },
            uniform,
        )
    }

    #[test]
    fn greedy_breaks_ties_by_lowest_index() {
        assert_eq!(with(0.0, 0, 1.0, 0.9), 1);
    }

    #[test]
    fn ranking_follows_the_total_order() {
        let logits = [f32::NAN, f32::INFINITY, 2.0, 1e-40, 0.0, -0.0, -1e-40, -2.0, -f32::NAN];
        let ranks: Vec<u64> = logits.iter().map(|&logit| rank(logit, 7)).collect();
        assert!(ranks.is_sorted_by(|a, b| a < b));
        assert!(rank(1.0, 3) < rank(1.0, 4));
        assert_eq!(token_of(rank(-1.0, u32::MAX)), u32::MAX);
    }

    #[test]
    fn uniform_value_selects_tokens_in_rank_order() {
        assert_eq!(with(1.0, 0, 1.0, 0.0), 1);
        assert_eq!(with(1.0, 0, 1.0, 0.5), 3);
        assert_eq!(with(1.0, 0, 1.0, 0.999_999), 0);
    }

    /// A few likely tokens, and many unlikely ones.
    fn many_logits(seed: u32) -> Vec<f32> {
        let mut state = seed;
        let mut next = || {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 8) as f32 / (1 << 24) as f32
        };
        (0..1000).map(|_| 3.0 * next() - 0.7 * next().ln()).collect()
    }

    #[test]
    fn pruning_unlikely_tokens_does_not_change_the_sample() {
        let mut quick = 0;
        for i in 0..3000 {
            let logits = many_logits(i);
            let top_p = [1.0, 0.95, 0.5, 0.9999, 0.01][i as usize % 5];
            let temperature = [1.0, 0.2, 3.0][i as usize % 3];
            let min_p = [0.0, 0.0, 0.0, 0.05, 0.3, 1e-6, 1.0][i as usize % 7];
            let sampling = Sampling { temperature, top_p, min_p, ..Sampling::default() };
            let uniform = f64::from(i * 7 % 3000) / 3000.0;
            let mut ranked: Vec<u64> = ranks(&logits).collect();
            ranked.sort_unstable();
            let want = sample_ranked(&logits, &ranked, sampling, uniform);
            let likely = sample_likely(&logits, sampling, uniform);
            quick += u32::from(likely.is_some());
            assert_eq!(likely.unwrap_or(want), want, "{sampling:?}, {uniform}");
        }
        assert!(quick > 2500, "{quick}");
    }

    #[test]
    fn approximate_total_is_within_its_error_bound() {
        for (i, temperature) in [0.01, 0.1, 0.5, 1.0, 7.0, 100.0].into_iter().enumerate() {
            let logits = many_logits(i as u32);
            let best = largest(&logits);
            let exp = |&x: &f32| libm::exp((f64::from(x) - f64::from(best)) / temperature);
            let want = logits.iter().map(exp).sum::<f64>();
            let weights = approximate_weights(&logits, best, temperature);
            let got = weights.into_iter().sum::<f64>();
            assert!((got / want - 1.0).abs() < TOTAL_ERROR / 4.0, "{temperature}: {got}, {want}");
        }
        for x in (0..85_000).map(|x| -f64::from(x) / 1000.0) {
            let error = approximate_exp(x) / libm::exp(x) - 1.0;
            assert!(error.abs() < TOTAL_ERROR / 4.0, "{x}: {error}");
        }
    }

    #[test]
    fn non_finite_logits_fall_back_to_exact_sampling() {
        let sampling = Sampling { top_p: 0.9, ..Sampling::default() };
        for special in [f32::NAN, -f32::NAN, f32::INFINITY] {
            assert_eq!(sample_likely(&[1.0, special, 2.0], sampling, 0.5), None);
        }
        assert_eq!(sample_token(&[], sampling, 0.5), 0);
    }

    #[test]
    fn top_k_and_top_p_cut_the_tail() {
        assert_eq!(with(1.0, 2, 1.0, 0.999_999), 3);
        assert_eq!(with(1.0, 0, 0.5, 0.999_999), 3);
        assert_eq!(with(1.0, 0, 0.01, 0.999_999), 1);
    }
}
