//! Trust weights: peers that agreed with past aggregates have more weight (RoDiLoCo).
//!
//! `s_i <- decay s_i + (1 - decay) cos(x_i, previous aggregate)`, and the weights are `softmax(s /
//! temperature)`, times the weights of the updates. The sum is then scaled to the median norm. Our
//! variant: a peer's first score is its first cosine, and without a previous aggregate the
//! geometric median of the round replaces it.

use super::super::points::Points;
use super::super::space::{Point, Space};

/// Updates `scores` (`None`: a new peer) with the cosines of `rows` and `reference`.
pub fn update(
    space: &Space,
    rows: &[Point],
    reference: &Point,
    decay: f64,
    scores: &[Option<f64>],
) -> Vec<f64> {
    let length = space.norm(reference);
    let moved = |(row, score): (&Point, &Option<f64>)| {
        let lengths = space.norm(row) * length;
        let cosine = if lengths > 0.0 { space.product(row, reference) / lengths } else { 0.0 };
        let cosine = cosine.clamp(-1.0, 1.0);
        score.map_or(cosine, |s| decay * s + (1.0 - decay) * cosine)
    };
    rows.iter().zip(scores).map(moved).collect()
}

/// The sum of the points with weights `softmax(scores)`, scaled to the lower median of their norms.
pub fn combine(space: &Space, points: &Points, scores: &[f64], temperature: f64) -> Point {
    let rows = &points.rows;
    let largest = scores.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let raise = |(s, weight): (&f64, &f64)| weight * libm::exp((s - largest) / temperature);
    let weights: Vec<f64> = scores.iter().zip(points.weights.each()).map(raise).collect();
    let total = weights.iter().fold(0.0, |sum, w| sum + w);
    let mut sum = vec![0.0; rows[0].len()];
    for (row, w) in rows.iter().zip(&weights) {
        sum.iter_mut().zip(row).for_each(|(s, c)| *s += w / total * c);
    }
    let lengths: Vec<f64> = rows.iter().map(|row| space.norm(row)).collect();
    let length = space.norm(&sum);
    let factor = if length > 0.0 { points.weights.lower_median(&lengths) / length } else { 0.0 };
    space.scaled(&sum, factor)
}
