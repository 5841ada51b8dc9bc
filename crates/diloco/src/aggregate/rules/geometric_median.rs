//! The geometric median, with Weiszfeld's iteration and smoothed weights (Pillutla et al. 2022,
//! arXiv:1912.13445, algorithm 2).

use super::super::points::Points;
use super::super::space::{Point, Space};
use super::ITERATIONS;

/// Repeats `y <- sum s_i x_i / sum s_i` with `s_i = w_i / max(nu, |y - x_i|)`, from the points'
/// core. `nu` is [`SMOOTHING`] times the lower median of the distances from there. If that is zero,
/// most points are equal to the start, and the start is the result.
pub fn solve(space: &Space, points: &Points<'_>) -> Point {
    let Points { rows, weights, .. } = points;
    let mut y = points.core();
    let distances: Vec<f64> = rows.iter().map(|row| space.distance(&y, row)).collect();
    let nu = SMOOTHING * weights.lower_median(&distances);
    if nu == 0.0 {
        return y;
    }
    for _ in 0..ITERATIONS {
        let share = |(row, weight): (&Point, f64)| weight / space.distance(&y, row).max(nu);
        let shares: Vec<f64> = rows.iter().zip(weights.each()).map(share).collect();
        let total = shares.iter().fold(0.0, |sum, s| sum + s);
        let mut next = vec![0.0; y.len()];
        for (row, w) in rows.iter().zip(&shares) {
            next.iter_mut().zip(row).for_each(|(n, c)| *n += w * c);
        }
        next.iter_mut().for_each(|n| *n /= total);
        y = next;
    }
    y
}

const SMOOTHING: f64 = 1e-6;
