//! The weight of each update, and the weight that attackers may hold.
//!
//! **An update of weight w counts as w identical updates of weight 1.** Every rule thus keeps its
//! definition, with n the total weight and f the Byzantine part of it. Only proportions matter, so
//! weights are divided by their greatest common divisor. Equal weights become 1, and every formula
//! is then bitwise identical to its unweighted form.

use super::Error;

/// Updates or points, each with the weight that it has among them.
pub(super) type Group = Vec<(usize, f64)>;

/// The weights of all updates, or of all points.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Weights {
    /// Integers without a common divisor. Their sum is below 2^53, so f64 adds them exactly.
    each: Vec<f64>,
    total: f64,
    faulty: f64,
}

impl Weights {
    /// Takes positive weights. The Byzantine weight is that of the `faulty` heaviest updates or, by
    /// default, less than a third of the total. `absent` is the weight of missing updates. Those
    /// may all be honest, so attackers may hold more of the rest, but the honest updates must still
    /// outweigh them by `spare`.
    pub fn new(each: &[u64], faulty: Option<usize>, absent: u64, spare: u8) -> Result<Self, Error> {
        let divisor = each.iter().copied().fold(0, greatest_common_divisor).max(1);
        let total: u128 = each.iter().map(|weight| u128::from(weight / divisor)).sum();
        if total > MAX_TOTAL {
            return Err(Error::WeightSum);
        }
        let each = each.iter().map(|weight| (weight / divisor) as f64).collect();
        let mut weights = Self { each, total: total as f64, faulty: 0.0 };
        weights.faulty = match faulty {
            Some(count) => weights.heaviest(count),
            None => {
                let third = |all: u128| all.saturating_sub(1) / 3;
                let most = total.saturating_sub(spare.into()) / 2;
                third(total + u128::from(absent / divisor)).min(most).max(third(total)) as f64
            }
        };
        Ok(weights)
    }

    /// The weights of `count` buckets: each counts once, and attackers may be in as many as before.
    pub fn of_buckets(&self, count: usize) -> Self {
        Self { each: vec![1.0; count], total: count as f64, faulty: self.faulty }
    }

    /// Number of updates.
    pub fn len(&self) -> usize {
        self.each.len()
    }

    /// The weight of update `i`.
    pub fn weight(&self, i: usize) -> f64 {
        self.each[i]
    }

    /// All weights.
    pub fn each(&self) -> &[f64] {
        &self.each
    }

    /// The sum of all weights (n).
    pub fn total(&self) -> f64 {
        self.total
    }

    /// The weight that attackers may have (f).
    pub fn faulty(&self) -> f64 {
        self.faulty
    }

    /// Whether all updates have the same weight.
    pub fn are_equal(&self) -> bool {
        self.each.iter().all(|weight| *weight == 1.0)
    }

    /// The weight of the `count` heaviest updates.
    pub fn heaviest(&self, count: usize) -> f64 {
        let mut sorted = self.each.clone();
        sorted.sort_by(|a, b| b.total_cmp(a));
        sorted.iter().take(count).fold(0.0, |sum, weight| sum + weight)
    }

    /// Whether a rule may choose `count` of them: they must not weigh more than the honest ones.
    pub fn can_choose(&self, count: usize) -> bool {
        count <= self.len() && self.heaviest(count) <= self.total - self.faulty
    }

    /// All updates.
    pub fn all(&self) -> Group {
        self.each.iter().copied().enumerate().collect()
    }

    /// The prefix of `order` with total weight `weight`. The last update may count partially.
    pub fn first(&self, order: &[usize], weight: f64) -> Group {
        let mut left = weight;
        let mut group = Group::new();
        for &i in order {
            if left <= 0.0 {
                break;
            }
            let part = self.each[i].min(left);
            left -= part;
            group.push((i, part));
        }
        group
    }

    /// The lower median of one value per update.
    pub fn lower_median(&self, values: &[f64]) -> f64 {
        let mut order: Vec<usize> = (0..values.len()).collect();
        order.sort_by(|&a, &b| values[a].total_cmp(&values[b]));
        self.value_after(values, &order, ((self.total - 1.0) / 2.0).floor())
    }

    /// The largest value after dropping the largest ones up to a total weight of `weight`.
    pub fn largest_after(&self, values: &[f64], weight: f64) -> f64 {
        let mut order: Vec<usize> = (0..values.len()).collect();
        order.sort_by(|&a, &b| values[b].total_cmp(&values[a]));
        self.value_after(values, &order, weight)
    }

    fn value_after(&self, values: &[f64], order: &[usize], weight: f64) -> f64 {
        let mut sum = 0.0;
        let is_after = |&&i: &&usize| {
            sum += self.each[i];
            sum > weight
        };
        order.iter().find(is_after).map_or(0.0, |&i| values[i])
    }
}

fn greatest_common_divisor(mut a: u64, mut b: u64) -> u64 {
    while b > 0 {
        (a, b) = (b, a % b);
    }
    a
}

/// The largest integer up to which f64 has all.
const MAX_TOTAL: u128 = 1 << 53;

#[cfg(test)]
mod tests {
    use super::*;

    fn weights(each: &[u64], faulty: Option<usize>) -> Weights {
        Weights::new(each, faulty, 0, 1).expect("weights")
    }

    #[test]
    fn a_third_of_the_weight_may_be_byzantine_or_the_heaviest() {
        for (n, f) in [(1, 0.0), (3, 0.0), (4, 1.0), (7, 2.0), (8, 2.0), (16, 5.0), (64, 21.0)] {
            let equal = weights(&vec![1 << 30; n], None);
            assert!(equal.are_equal());
            assert_eq!((equal.total(), equal.faulty()), (n as f64, f));
            assert_eq!(equal, weights(&vec![7; n], None));
        }
        assert_eq!(weights(&[1000, 1001, 999, 1000], None).faulty(), 1333.0);
        assert_eq!(weights(&[5, 9, 1, 2], Some(2)).faulty(), 14.0);
        // Splitting a stake does not change the tolerated Byzantine weight.
        assert_eq!(weights(&[6, 6, 6, 3, 3], Some(1)).faulty() / 8.0, 0.25);
    }

    #[test]
    fn absent_updates_were_honest() {
        // 4 members tolerate one attacker and 7 two, regardless of who is absent.
        for (n, absent, spare, f) in [
            (3, 1, 1, 1.0),
            (2, 2, 1, 0.0),
            (5, 2, 1, 2.0),
            (6, 1, 1, 2.0),
            (5, 2, 3, 1.0),
            (4, 0, 3, 1.0),
            (64, 2, 1, 21.0),
        ] {
            let weights = Weights::new(&vec![9; n], None, 9 * absent, spare).expect("weights");
            assert_eq!(weights.faulty(), f, "{n} of {}", n as u64 + absent);
        }
    }

    #[test]
    fn sums_are_exact_or_rejected() {
        assert_eq!(weights(&[u64::MAX; 256], None).total(), 256.0);
        assert_eq!(weights(&[(1 << 53) - 1, 1], None).total(), (1u64 << 53) as f64);
        for each in [[1 << 53, 1], [u64::MAX, u64::MAX - 1]] {
            assert_eq!(Weights::new(&each, None, 0, 1), Err(Error::WeightSum));
        }
    }

    #[test]
    fn medians_count_weight() {
        let w = weights(&[1, 1, 4, 1], None);
        assert_eq!(w.lower_median(&[1.0, 2.0, 9.0, 3.0]), 9.0);
        assert_eq!(weights(&[1; 4], None).lower_median(&[4.0, 1.0, 3.0, 2.0]), 2.0);
        assert_eq!(weights(&[1, 1, 2], None).lower_median(&[1.0, 2.0, 3.0]), 2.0);
        assert_eq!(w.largest_after(&[1.0, 2.0, 9.0, 3.0], 3.0), 9.0);
        assert_eq!(w.largest_after(&[1.0, 2.0, 9.0, 3.0], 4.0), 3.0);
    }

    #[test]
    fn the_last_one_counts_in_part() {
        let w = weights(&[2, 3, 4], None);
        assert_eq!(w.first(&[2, 0, 1], 5.0), [(2, 4.0), (0, 1.0)]);
        assert_eq!(w.first(&[2, 0, 1], 4.0), [(2, 4.0)]);
        assert_eq!(w.first(&[1, 0, 2], 100.0), [(1, 3.0), (0, 2.0), (2, 4.0)]);
    }
}
