//! Distances between combinations of updates, computed only from their Gram matrix.
//!
//! A point is a combination of the vectors and the origin; its coefficients sum to one. Its
//! distances are quadratic forms of the Gram matrix *relative to one of the inputs*, the medoid.
//! The exact integers are combined first, and rounded once. Distances therefore stay accurate when
//! all vectors share a large component, or when one vector is 10^30 times as long as the others.
//! All sums are sequential, in the order of the vectors, in f64 without FMA.

use super::exact_sum::ExactSum;
use super::gram::Gram;
use super::weights::{Group, Weights};

/// The coefficients of a point: one per vector, then that of the origin.
pub(super) type Point = Vec<f64>;

/// The vectors of a Gram matrix, and the origin.
pub(super) struct Space {
    vectors: usize,
    /// Row-major `(vectors + 1)` squared: dot products relative to the medoid.
    kernel: Vec<f64>,
    /// Row-major `vectors` squared: squared distances, each rounded once.
    squared: Vec<f64>,
    /// Row-major `vectors` squared: dot products, each rounded once.
    products: Vec<f64>,
    squares: Vec<f64>,
}

impl Space {
    /// The space of all vectors of `gram`, relative to their medoid.
    pub fn new(gram: &Gram, weights: &Weights) -> Self {
        let vectors = weights.len();
        let grid = |i| (0..vectors).map(move |j| gram.squared_distance(i, j));
        let squared: Vec<f64> = (0..vectors).flat_map(grid).collect();
        let pivot = medoid(&squared, weights);
        let base = vectors + 1;
        let relative = |k: usize, l: usize| {
            let mut sum = ExactSum::ZERO;
            let mut add = |i: usize, j: usize, sign: i64| {
                if i < vectors && j < vectors {
                    sum.add_multiple(gram.product(i, j), sign);
                }
            };
            add(k, l, 1);
            add(k, pivot, -1);
            add(l, pivot, -1);
            add(pivot, pivot, 1);
            sum.to_f64()
        };
        let kernel = (0..base).flat_map(|k| (0..base).map(move |l| (k, l)));
        let kernel = kernel.map(|(k, l)| relative(k, l)).collect();
        let grid = |i| (0..vectors).map(move |j| gram.product(i, j).to_f64());
        let products = (0..vectors).flat_map(grid).collect();
        let squares = (0..vectors).map(|i| gram.product(i, i).to_f64()).collect();
        Self { vectors, kernel, squared, products, squares }
    }

    pub fn vector(&self, i: usize) -> Point {
        let mut point = vec![0.0; self.vectors + 1];
        point[i] = 1.0;
        point
    }

    /// `factor` times a point.
    pub fn scaled(&self, point: &Point, factor: f64) -> Point {
        let mut scaled: Point = point.iter().map(|c| factor * c).collect();
        scaled[self.vectors] = 0.0;
        scaled[self.vectors] = 1.0 - scaled.iter().sum::<f64>();
        scaled
    }

    pub fn distance(&self, a: &Point, b: &Point) -> f64 {
        let difference = minus(a, b);
        self.form(&difference, &difference).max(0.0).sqrt()
    }

    /// The squared distance of `a x_i` and `b x_j`, for factors >= 0. For similar factors it uses
    /// the exact distance of the vectors. So it is accurate even if the distance is small compared
    /// with their norms. For other factors it uses the norms, because the result must not be the
    /// difference of two huge numbers (a factor of 10^-30, a distance of 10^30).
    pub fn squared_of_scaled(&self, i: usize, a: f64, j: usize, b: f64) -> f64 {
        let apart = self.squared[i * self.vectors + j];
        let squared = if a.max(b) <= 2.0 * a.min(b) {
            a * b * apart + (a - b) * (a * self.squares[i] - b * self.squares[j])
        } else {
            let both = self.products[i * self.vectors + j];
            a * a * self.squares[i] + b * b * self.squares[j] - 2.0 * a * b * both
        };
        squared.max(0.0)
    }

    /// `a^T K b`: one chain over the columns of each row, then one over the rows.
    fn form(&self, a: &[f64], b: &[f64]) -> f64 {
        let rows = self.kernel.chunks(self.vectors + 1).zip(a);
        rows.filter(|(_, a)| **a != 0.0).fold(0.0, |sum, (row, a)| {
            sum + a * row.iter().zip(b).fold(0.0, |sum, (k, b)| sum + k * b)
        })
    }
}

pub(super) fn mean_of(points: &[Point], chosen: &[(usize, f64)]) -> Point {
    let mut mean = vec![0.0; points[chosen[0].0].len()];
    for (i, weight) in chosen {
        mean.iter_mut().zip(&points[*i]).for_each(|(m, c)| *m += weight * c);
    }
    let total = chosen.iter().fold(0.0, |sum, (_, weight)| sum + weight);
    mean.iter_mut().for_each(|m| *m /= total);
    mean
}

/// The point with the smallest sum of distances to the others, of points with these squared
/// distances. If several are equal, the first.
fn medoid(squared: &[f64], weights: &Weights) -> usize {
    let n = weights.len();
    let sum = |i: &usize| {
        let row = squared[i * n..][..n].iter().zip(weights.each());
        row.fold(0.0, |sum, (d, weight)| sum + weight * d.sqrt())
    };
    (0..n).min_by(|i, j| sum(i).total_cmp(&sum(j))).unwrap_or(0)
}

/// The points nearest to point `i`, starting with `i`, up to a total weight of n - f. Ties go to
/// the lower index.
pub(super) fn nearest(squared: &[f64], weights: &Weights, i: usize) -> Group {
    let n = weights.len();
    let row = &squared[i * n..][..n];
    let mut order: Vec<usize> = (0..n).collect();
    order.sort_by(|&a, &b| row[a].total_cmp(&row[b]).then((a != i).cmp(&(b != i))));
    weights.first(&order, weights.honest())
}

fn minus(a: &[f64], b: &[f64]) -> Point {
    a.iter().zip(b).map(|(a, b)| a - b).collect()
}
