//! Centered clipping (Karimireddy et al. 2021, arXiv:2012.10333, section 4).

use super::super::points::Points;
use super::super::space::{Point, Space};

/// Repeats `v <- v + (1/n) sum (x_i - v) min(1, tau / |x_i - v|)` for `iterations` iterations.
///
/// Without `tau`, each iteration uses the lower median of the distances `|x_i - v|`. Then at least
/// half of the updates are within it. With f < n/2 it is at most the distance of an honest update.
pub fn iterate(
    space: &Space,
    points: &Points,
    start: Point,
    tau: Option<f64>,
    iterations: usize,
) -> Point {
    let Points { rows, weights, .. } = points;
    let mut v = start;
    for _ in 0..iterations {
        let distances: Vec<f64> = rows.iter().map(|row| space.distance(&v, row)).collect();
        let tau = tau.unwrap_or_else(|| weights.lower_median(&distances));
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
