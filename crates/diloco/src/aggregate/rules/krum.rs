//! Krum and Multi-Krum (Blanchard et al. 2017, arXiv:1703.02757, section 4), after
//! nearest-neighbour mixing.
//!
//! The score of a point is the sum of the squared distances to its `n - f` nearest neighbours,
//! including itself (Allouah et al. 2023, arXiv:2302.01772). Unlike the paper's `n - f - 2` others,
//! this needs only `n > 2 f` and does not depend on the unit of weight.

use super::super::gram::Gram;
use super::super::points::Points;
use super::super::space::{Space, mean_of, nearest};
use super::super::weights::Weights;

/// The coefficient of each update, including its clip factor, in the mean of the mixed points with
/// the smallest scores that have the weight `chosen` together.
pub fn solve(gram: &Gram, weights: &Weights, factors: &[f64], chosen: u128) -> Vec<f64> {
    let space = Space::new(gram, weights);
    let Points { rows, squared, .. } = &Points::new(&space, factors, weights).mixed(&space);
    let n = weights.len();
    let score = |i: usize| {
        let near = nearest(squared, weights, i);
        near.iter().fold(0.0, |sum, (j, weight)| sum + weight * squared[i * n + j])
    };
    let scores: Vec<f64> = (0..n).map(score).collect();
    let mut order: Vec<usize> = (0..n).collect();
    order.sort_by(|&a, &b| scores[a].total_cmp(&scores[b]));
    let mut group = weights.first(&order, chosen);
    group.sort_unstable_by_key(|(i, _)| *i);
    let mut coefficients = mean_of(rows, &group);
    // The last coefficient is the origin's.
    coefficients.pop();
    coefficients
}
