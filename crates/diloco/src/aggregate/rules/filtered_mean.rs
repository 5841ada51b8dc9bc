//! The filtered mean: every update counts with its own weight, unless it agrees with the others
//! clearly less than is typical.
//!
//! Honest updates are nearly orthogonal, so a cheater can always look like one of them. Rules
//! that select n - f updates then drop an honest one in its favour, and give it `f / (n - f)`.
//! This rule keeps all honest updates and leaves it `f / n`.

use super::super::gram::Gram;
use super::super::weights::Weights;

/// The coefficient of each update of a tensor of `elements` elements, including its clip factor.
///
/// An `exempt` update keeps its weight whatever its agreement. It still takes part in the medians,
/// which need an honest majority. So an exemption changes no other update's verdict, and can only
/// lower its coefficient.
pub fn solve(
    gram: &Gram,
    weights: &Weights,
    factors: &[f64],
    exempt: &[bool],
    elements: usize,
) -> Vec<f64> {
    let n = weights.len();
    // A majority's cosines include an honest one, so cheaters cannot vouch for each other.
    let agreement = |i: usize| {
        let cosine = |j: usize| if factors[i] * factors[j] > 0.0 { gram.cosine(i, j) } else { 0.0 };
        weights.lower_median(&(0..n).map(cosine).collect::<Vec<_>>())
    };
    let agreements: Vec<f64> = (0..n).map(agreement).collect();
    let typical = weights.lower_median(&agreements);
    // The cosines of unrelated vectors scatter by 1 / sqrt(elements).
    let tolerance = typical.max(2.0 / (elements as f64).sqrt()).min(1.0) * (1.0 - typical) / 2.0;
    let kept = |(i, agreement): (usize, &f64)| match typical - agreement {
        _ if factors[i] == 0.0 => 0.0,
        deficit if deficit <= tolerance || exempt[i] => weights.weight(i),
        deficit => weights.weight(i) * (2.0 - deficit / tolerance).max(0.0),
    };
    let kept: Vec<f64> = agreements.iter().enumerate().map(kept).collect();
    // Filtering out honest updates must not raise the cheaters' share above f / (n - f).
    let total = kept.iter().sum::<f64>().max(weights.honest() as f64);
    kept.iter().zip(factors).map(|(kept, factor)| kept / total * factor).collect()
}
