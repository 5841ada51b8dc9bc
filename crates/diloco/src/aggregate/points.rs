//! Pre-aggregation: norm clipping, then nearest-neighbour mixing.

use super::config::Clip;
use super::space::{Point, Space, mean_of, nearest};
use super::weights::Weights;

/// The input of Krum. Every point is the mean of some clipped updates.
pub(super) struct Points<'a> {
    /// The coefficients of every point.
    pub rows: Vec<Point>,
    /// Row-major `(P, P)`: squared distances.
    pub squared: Vec<f64>,
    /// The weight of each point.
    pub weights: &'a Weights,
}

/// The clip factor of every update, from their norms. With `equal`, all get the median norm, but
/// those below [`SHORTEST`] of it become zero.
pub(super) fn clip_factors(clip: Clip, norms: &[f64], weights: &Weights) -> Vec<f64> {
    if clip == Clip::None {
        return vec![1.0; norms.len()];
    }
    let median = weights.median(norms);
    let factor =
        |&norm: &f64| if norm < SHORTEST * median || norm == 0.0 { 0.0 } else { median / norm };
    norms.iter().map(factor).collect()
}

/// An update shorter than this fraction of the median norm becomes zero. If it were lengthened that
/// much, it would be mostly rounding errors.
const SHORTEST: f64 = 1.0 / 1024.0;

impl<'a> Points<'a> {
    /// The clipped updates.
    pub fn new(space: &Space, factors: &[f64], weights: &'a Weights) -> Self {
        let n = factors.len();
        let rows = (0..n).map(|i| space.scaled(&space.vector(i), factors[i])).collect();
        // A zeroed update must not be anyone's neighbour, but the origin is close to all updates,
        // so its distance is set above all others.
        let own = |i: usize| space.squared_of_scaled(i, factors[i], i, 0.0);
        let far = 16.0 * (0..n).map(own).fold(0.0, f64::max);
        let squared = pairs(n, |i, j| match factors[i] * factors[j] {
            0.0 => far,
            _ => space.squared_of_scaled(i, factors[i], j, factors[j]),
        });
        Self { rows, squared, weights }
    }

    /// Mixing with the nearest neighbours (Allouah et al. 2023, arXiv:2302.01772, algorithm 2):
    /// every point becomes the mean of the `n - f` nearest, including itself.
    pub fn mixed(&self, space: &Space) -> Self {
        let rows: Vec<Point> = (0..self.rows.len()).map(|i| self.neighbourhood(i)).collect();
        let squared = pairs(rows.len(), |i, j| {
            let distance = space.distance(&rows[i], &rows[j]);
            distance * distance
        });
        Self { rows, squared, weights: self.weights }
    }

    fn neighbourhood(&self, i: usize) -> Point {
        let mut group = nearest(&self.squared, self.weights, i);
        group.sort_unstable_by_key(|(i, _)| *i);
        mean_of(&self.rows, &group)
    }
}

/// A symmetric matrix with a zero diagonal.
fn pairs(n: usize, value: impl Fn(usize, usize) -> f64) -> Vec<f64> {
    let mut all = vec![0.0; n * n];
    for i in 0..n {
        for j in 0..i {
            let value = value(i, j);
            all[i * n + j] = value;
            all[j * n + i] = value;
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clipping_scales_to_the_given_norm() {
        let norms = [1.0, 8.0, 2.0, 4.0, 0.0];
        let clip_factors = |clip, norms: &[f64], f| {
            let weights = Weights::new(&vec![1; norms.len()], f).expect("weights");
            super::clip_factors(clip, norms, &weights)
        };
        assert_eq!(clip_factors(Clip::None, &norms, 1), [1.0; 5]);
        assert_eq!(clip_factors(Clip::Equal, &norms, 1), [2.0, 0.25, 1.0, 0.5, 0.0]);
        let short = [4.0, 4.0 / 1024.0, 4.0 / 1025.0, 8.0, 8.0];
        assert_eq!(clip_factors(Clip::Equal, &short, 1), [1.0, 1024.0, 0.0, 0.5, 0.5]);
        assert_eq!(clip_factors(Clip::Equal, &[0.0, 0.0, 5.0], 1), [0.0; 3]);
    }
}
