//! The geometric median, with Weiszfeld's iteration and smoothed weights (Pillutla et al. 2022,
//! arXiv:1912.13445, algorithm 2).

use super::super::points::Points;
use super::super::space::{Point, Space, mean_of, medoid, nearest};

/// The geometric median of points, of which f may have any value.
///
/// The start is the mean of the n - f points nearest to the medoid, including itself. If
/// attackers could move the start far away, each iteration would come back only by a constant
/// factor. Weights are smoothed at `smoothing` times the lower median of the distances from the
/// start. If this median is zero, most points are equal to the start, and the start is the result.
pub fn robust(space: &Space, points: &Points, smoothing: f64, iterations: usize) -> Point {
    let Points { rows, squared, weights } = points;
    let honest = weights.total() - weights.faulty();
    let start = mean_of(rows, &nearest(squared, weights, medoid(squared, weights), honest));
    let distances: Vec<f64> = rows.iter().map(|row| space.distance(&start, row)).collect();
    let scale = weights.lower_median(&distances);
    if scale > 0.0 { weiszfeld(space, points, start, smoothing * scale, iterations) } else { start }
}

/// Repeats `y <- sum s_i x_i / sum s_i` with `s_i = w_i / max(nu, |y - x_i|)`.
pub fn weiszfeld(
    space: &Space,
    points: &Points,
    start: Point,
    nu: f64,
    iterations: usize,
) -> Point {
    let Points { rows, weights, .. } = points;
    let mut y = start;
    for _ in 0..iterations {
        let share = |(row, weight): (&Point, &f64)| weight / space.distance(&y, row).max(nu);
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
