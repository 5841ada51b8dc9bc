//! Pre-aggregation: norm clipping, then nearest-neighbour mixing or bucketing.

use super::Config;
use super::config::{Clip, Mix};
use super::space::{Point, Space, mean_of, nearest};
use super::weights::{Group, Weights};
use crate::rng::{Address, Purpose};

/// The input of a rule. Every point is the mean of some clipped updates.
pub(super) struct Points {
    /// The coefficients of every point.
    pub rows: Vec<Point>,
    /// Row-major `(P, P)`: squared distances.
    pub squared: Vec<f64>,
    /// The weight of each point.
    pub weights: Weights,
}

/// The clip factor of every update, from their norms.
///
/// * `median`: norms above the lower median are clipped to it (Templar; arXiv:2603.08163).
/// * `adaptive`: the `floor(2 f (n - f) / n)` largest are clipped to the largest of the others
///   (ARC; Allouah et al. 2024, arXiv:2405.14432).
/// * `equal`: all get the lower median. Norms below [`SHORTEST`] of it become zero.
pub(super) fn clip_factors(clip: Clip, norms: &[f64], weights: &Weights) -> Vec<f64> {
    let bound = match clip {
        Clip::None => return vec![1.0; norms.len()],
        Clip::Median | Clip::Equal => weights.lower_median(norms),
        Clip::Adaptive => {
            // In integers, because the product has up to 106 bits.
            let (n, f) = (weights.total() as u128, weights.faulty() as u128);
            weights.largest_after(norms, (2 * f * (n - f) / n) as f64)
        }
    };
    let factor = |&norm: &f64| match clip {
        Clip::Equal if norm < SHORTEST * bound || norm == 0.0 => 0.0,
        Clip::Equal => bound / norm,
        _ if norm <= bound => 1.0,
        _ => bound / norm,
    };
    norms.iter().map(factor).collect()
}

/// An update shorter than this fraction of the median norm becomes zero. If it were lengthened that
/// much, it would be mostly rounding errors.
const SHORTEST: f64 = 1.0 / 1024.0;

/// The updates in each point, before mixing by distance: one each, or a bucket (Karimireddy et al.
/// 2022, arXiv:2006.09365, algorithm 1). The buckets come from a random permutation for this round.
pub(super) fn groups(config: &Config, n: usize, round: u64) -> Vec<Group> {
    if config.mix != Mix::Buckets {
        return (0..n).map(|i| vec![(i, 1.0)]).collect();
    }
    let mut order: Vec<usize> = (0..n).collect();
    let draw = Address { seed: config.seed, purpose: Purpose::Bucketing, step: round, index: 0 };
    for i in (1..n).rev() {
        order.swap(i, draw.with_index(i as u64).below(i as u64 + 1) as usize);
    }
    let sorted = |bucket: &[usize]| {
        let mut bucket = bucket.to_vec();
        bucket.sort_unstable();
        bucket.into_iter().map(|i| (i, 1.0)).collect()
    };
    order.chunks(config.bucket_size).map(sorted).collect()
}

impl Points {
    /// The clipped updates, or the means of groups of them, with their weights.
    pub fn new(space: &Space, factors: &[f64], groups: &[Group], weights: Weights) -> Self {
        let clipped: Vec<Point> =
            factors.iter().enumerate().map(|(i, &c)| space.scaled(&space.vector(i), c)).collect();
        if groups.iter().all(|group| group.len() == 1) {
            let of = |i: usize| (groups[i][0].0, factors[groups[i][0].0]);
            let scaled = |(i, a), (j, b)| space.squared_of_scaled(i, a, j, b);
            let own = |i: usize| scaled(of(i), (of(i).0, 0.0));
            // A zeroed update must not be anyone's neighbour, but the origin is close to all
            // updates, so its distance is set above all others.
            let far = 16.0 * (0..groups.len()).map(own).fold(0.0, f64::max);
            let squared = pairs(groups.len(), |i, j| match of(i).1 * of(j).1 {
                0.0 => far,
                _ => scaled(of(i), of(j)),
            });
            let rows = groups.iter().map(|group| clipped[group[0].0].clone()).collect();
            return Self { rows, squared, weights };
        }
        Self::from_rows(space, groups.iter().map(|g| mean_of(&clipped, g)).collect(), weights)
    }

    /// Mixing with the nearest neighbours (Allouah et al. 2023, arXiv:2302.01772, algorithm 2):
    /// every point becomes the mean of the `n - f` nearest, including itself. Also returns these
    /// neighbours.
    pub fn mixed(&self, space: &Space) -> (Self, Vec<Group>) {
        let weights = &self.weights;
        let honest = weights.total() - weights.faulty();
        let near = |i| nearest(&self.squared, weights, i, honest);
        let mut groups: Vec<_> = (0..weights.len()).map(near).collect();
        groups.iter_mut().for_each(|group| group.sort_unstable_by_key(|(i, _)| *i));
        let rows = groups.iter().map(|group| mean_of(&self.rows, group)).collect();
        (Self::from_rows(space, rows, weights.clone()), groups)
    }

    fn from_rows(space: &Space, rows: Vec<Point>, weights: Weights) -> Self {
        let squared = pairs(rows.len(), |i, j| {
            let distance = space.distance(&rows[i], &rows[j]);
            distance * distance
        });
        Self { rows, squared, weights }
    }
}

/// A symmetric matrix with a zero diagonal.
fn pairs(n: usize, value: impl Fn(usize, usize) -> f64) -> Vec<f64> {
    let mut all = vec![0.0; n * n];
    for i in 0..n {
        for j in 0..i {
            let value = value(i, j);
            (all[i * n + j], all[j * n + i]) = (value, value);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clipping_is_to_the_norm_it_names() {
        let norms = [1.0, 8.0, 2.0, 4.0, 0.0];
        let clip_factors = |clip, norms: &[f64], f| {
            let weights = Weights::new(&vec![1; norms.len()], Some(f), 0, 1).expect("weights");
            super::clip_factors(clip, norms, &weights)
        };
        assert_eq!(clip_factors(Clip::None, &norms, 1), [1.0; 5]);
        assert_eq!(clip_factors(Clip::Median, &norms, 1), [1.0, 0.25, 1.0, 0.5, 1.0]);
        // floor(2 * 1 * 4 / 5) = 1 norm is clipped. With f = 2, floor(12 / 5) = 2 norms are.
        assert_eq!(clip_factors(Clip::Adaptive, &norms, 1), [1.0, 0.5, 1.0, 1.0, 1.0]);
        assert_eq!(clip_factors(Clip::Adaptive, &norms, 2), [1.0, 0.25, 1.0, 0.5, 1.0]);
        assert_eq!(clip_factors(Clip::Adaptive, &norms, 0), [1.0; 5]);
        assert_eq!(clip_factors(Clip::Median, &[0.0, 0.0, 5.0], 1), [1.0, 1.0, 0.0]);
        assert_eq!(clip_factors(Clip::Median, &[2.0, 4.0], 0), [1.0, 0.5], "the lower median");
        assert_eq!(clip_factors(Clip::Equal, &norms, 1), [2.0, 0.25, 1.0, 0.5, 0.0]);
        let short = [4.0, 4.0 / 1024.0, 4.0 / 1025.0, 8.0, 8.0];
        assert_eq!(clip_factors(Clip::Equal, &short, 1), [1.0, 1024.0, 0.0, 0.5, 0.5]);
        assert_eq!(clip_factors(Clip::Equal, &[0.0, 0.0, 5.0], 1), [0.0; 3]);
    }

    #[test]
    fn buckets_are_a_division_drawn_for_the_round() {
        let config = Config { mix: Mix::Buckets, bucket_size: 3, ..Config::default() };
        let mut seen = std::collections::BTreeSet::new();
        for round in 0..20 {
            let buckets = groups(&config, 8, round);
            assert_eq!(buckets.iter().map(Vec::len).collect::<Vec<_>>(), [3, 3, 2]);
            let mut all: Vec<usize> = buckets.concat().into_iter().map(|(i, _)| i).collect();
            all.sort_unstable();
            assert_eq!(all, (0..8).collect::<Vec<_>>());
            assert_eq!(buckets, groups(&config, 8, round));
            seen.insert(format!("{buckets:?}"));
        }
        assert!(seen.len() > 15, "{seen:?}");
        let other = Config { seed: config.seed + 1, ..config.clone() };
        assert!((0..20).any(|round| groups(&other, 8, round) != groups(&config, 8, round)));
    }
}
