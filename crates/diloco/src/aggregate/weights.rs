//! The weight of each update, and the weight that cheaters may hold.
//!
//! **An update of weight w counts as w identical updates of weight 1.** Every rule thus keeps its
//! definition, with n the total weight and f the Byzantine part of it. Only proportions matter, so
//! weights are divided by their greatest common divisor. Equal weights become 1, and every formula
//! is then bitwise identical to its unweighted form. Medians and neighbours are selected in
//! integers, so a majority by one unit is a majority at any scale.

use super::{Error, MAX_PEERS};

/// Updates or points, each with the weight that it has among them.
pub(super) type Group = Vec<(usize, f64)>;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Weights {
    /// Integers without a common divisor.
    each: Vec<u64>,
    total: u128,
    faulty: u64,
}

impl Weights {
    /// Takes positive weights, which must sum to more than twice `byzantine`.
    pub fn new(each: &[u64], byzantine: u64) -> Result<Self, Error> {
        match each.len() {
            0 => return Err(Error::NoUpdates),
            1..=MAX_PEERS => {}
            peers => return Err(Error::TooMany { peers }),
        }
        let total: u128 = each.iter().copied().map(u128::from).sum();
        if total <= 2 * u128::from(byzantine) {
            return Err(Error::NoQuorum { total, byzantine });
        }
        // Rounding down loses nothing: every coalition's weight is a multiple of the divisor.
        let divisor = each.iter().copied().fold(0, greatest_common_divisor);
        Ok(Self {
            each: each.iter().map(|weight| weight / divisor).collect(),
            total: total / u128::from(divisor),
            faulty: byzantine / divisor,
        })
    }

    pub fn len(&self) -> usize {
        self.each.len()
    }

    pub fn weight(&self, i: usize) -> f64 {
        self.each[i] as f64
    }

    pub fn each(&self) -> impl Iterator<Item = f64> + '_ {
        self.each.iter().map(|weight| *weight as f64)
    }

    /// The sum of all weights (n).
    pub fn total(&self) -> f64 {
        self.total as f64
    }

    /// The weight that cheaters may have (f).
    pub fn faulty(&self) -> f64 {
        self.faulty as f64
    }

    /// The weight that is certainly honest (n - f).
    pub fn honest(&self) -> u128 {
        self.total - u128::from(self.faulty)
    }

    /// Whether all updates have the same weight.
    pub fn are_equal(&self) -> bool {
        self.each.iter().all(|weight| *weight == 1)
    }

    /// Whether one update has more than half of the weight.
    pub fn has_majority(&self) -> bool {
        self.each.iter().any(|weight| 2 * u128::from(*weight) > self.total)
    }

    /// The prefix of `order` with total weight `weight`. The last update may count partially.
    pub fn first(&self, order: &[usize], weight: u128) -> Group {
        let mut left = weight;
        let take = |&i: &usize| {
            let part = u128::from(self.each[i]).min(left);
            left -= part;
            (part > 0).then_some((i, part as f64))
        };
        order.iter().map_while(take).collect()
    }

    /// The lower median of one value per update. It lies between the values of honest updates.
    pub fn lower_median(&self, values: &[f64]) -> f64 {
        self.largest_after(values, self.total / 2)
    }

    /// The median: if two values are in the middle, their mean. It lies between honest values too.
    pub fn median(&self, values: &[f64]) -> f64 {
        (self.lower_median(values) + self.largest_after(values, (self.total - 1) / 2)) / 2.0
    }

    /// The largest value after dropping the largest ones up to a total weight of `weight`.
    fn largest_after(&self, values: &[f64], weight: u128) -> f64 {
        let mut order: Vec<usize> = (0..values.len()).collect();
        order.sort_by(|&a, &b| values[b].total_cmp(&values[a]));
        self.first(&order, weight + 1).last().map_or(0.0, |(i, _)| values[*i])
    }
}

fn greatest_common_divisor(mut a: u64, mut b: u64) -> u64 {
    while b > 0 {
        (a, b) = (b, a % b);
    }
    a
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weights(each: &[u64], byzantine: u64) -> Weights {
        Weights::new(each, byzantine).expect("weights")
    }

    #[test]
    fn the_byzantine_weight_is_never_lowered() {
        assert_eq!(weights(&[30; 3], 39), weights(&[1; 3], 1));
        assert_eq!(weights(&[25, 25, 24], 33).faulty(), 33.0);
        // Of weights 25, 25, 24 and 26, two are absent, and the cheater has most of the rest.
        let error = Error::NoQuorum { total: 51, byzantine: 33 };
        assert_eq!(Weights::new(&[25, 26], 33), Err(error));
        assert!(Weights::new(&[33, 33], 33).is_err() && Weights::new(&[33, 34], 33).is_ok());
    }

    #[test]
    fn medians_count_weight_exactly() {
        let w = weights(&[1, 1, 4, 1], 0);
        assert_eq!(w.lower_median(&[1.0, 2.0, 9.0, 3.0]), 9.0);
        assert_eq!(weights(&[1; 4], 0).lower_median(&[4.0, 1.0, 3.0, 2.0]), 2.0);
        assert_eq!(weights(&[1, 1, 2], 0).lower_median(&[1.0, 2.0, 3.0]), 2.0);
        assert_eq!(weights(&[1, 1, 2], 0).median(&[1.0, 2.0, 3.0]), 2.5);
        assert_eq!(w.largest_after(&[1.0, 2.0, 9.0, 3.0], 3), 9.0);
        assert_eq!(w.largest_after(&[1.0, 2.0, 9.0, 3.0], 4), 3.0);
        let close = weights(&[u64::MAX - 1, u64::MAX], u64::MAX - 1);
        assert_eq!([[1.0, 2.0], [3.0, 2.0]].map(|values| close.lower_median(&values)), [2.0; 2]);
    }

    #[test]
    fn the_last_selected_update_gets_a_partial_weight() {
        let w = weights(&[2, 3, 4], 0);
        assert_eq!(w.first(&[2, 0, 1], 5), [(2, 4.0), (0, 1.0)]);
        assert_eq!(w.first(&[2, 0, 1], 4), [(2, 4.0)]);
        assert_eq!(w.first(&[1, 0, 2], 100), [(1, 3.0), (0, 2.0), (2, 4.0)]);
    }
}
