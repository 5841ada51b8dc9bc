//! Centered clipping (Karimireddy et al. 2021, arXiv:2012.10333, section 4).

use super::super::points::Points;
use super::super::space::{Point, Space};
use super::ITERATIONS;

/// Repeats `v <- v + (1/n) sum (x_i - v) min(1, tau / |x_i - v|)`, from the points' core.
///
/// In each iteration, `tau` is the lower median of the distances `|x_i - v|`. With f < n/2 it is at
/// most the distance of an honest update.
pub fn solve(space: &Space, points: &Points<'_>) -> Point {
    let Points { rows, weights, .. } = points;
    let mut v = points.core();
    for _ in 0..ITERATIONS {
        let distances: Vec<f64> = rows.iter().map(|row| space.distance(&v, row)).collect();
        let tau = weights.lower_median(&distances);
        let mut step = vec![0.0; v.len()];
        for ((row, distance), weight) in rows.iter().zip(distances).zip(weights.each()) {
            let factor = weight * if distance <= tau { 1.0 } else { tau / distance };
            let moves = step.iter_mut().zip(row.iter().zip(&v));
            moves.for_each(|(s, (x, v))| *s += factor * (x - v));
        }
        v.iter_mut().zip(step).for_each(|(v, s)| *v += s / weights.total());
    }
    v
}
