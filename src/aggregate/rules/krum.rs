//! Krum and Multi-Krum (Blanchard et al. 2017, arXiv:1703.02757, section 4).
//!
//! The score of a point is the sum of the squared distances to its nearest neighbours, without
//! itself. As in the paper, we use `n - f - 2` neighbours and squared distances. byzfl and the
//! authors' own code use `n - f - 1` neighbours.

use super::super::points::Points;
use super::super::weights::{Group, Weights};

/// The points with the smallest scores over `neighbours` neighbours that have the weight `chosen`
/// together.
pub fn select(points: &Points, neighbours: f64, chosen: f64) -> Group {
    let Points { squared, weights, .. } = points;
    let n = weights.len();
    let score = |i| score(&squared[i * n..][..n], weights, i, neighbours);
    let scores: Vec<f64> = (0..n).map(score).collect();
    let mut order: Vec<usize> = (0..n).collect();
    order.sort_by(|&a, &b| scores[a].total_cmp(&scores[b]));
    let mut group = weights.first(&order, chosen);
    group.sort_unstable_by_key(|(i, _)| *i);
    group
}

/// A point of weight w counts as w equal points, w - 1 of them neighbours at distance 0.
fn score(row: &[f64], weights: &Weights, own: usize, neighbours: f64) -> f64 {
    let mut others: Vec<usize> = (0..row.len()).filter(|j| *j != own).collect();
    others.sort_by(|&a, &b| row[a].total_cmp(&row[b]));
    let near = weights.first(&others, neighbours + 1.0 - weights.weight(own));
    near.iter().fold(0.0, |sum, (j, weight)| sum + weight * row[*j])
}
