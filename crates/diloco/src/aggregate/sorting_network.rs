//! A sorting network: sorts many columns at once with the same sequence of comparisons.

/// Columns sorted at once.
pub(super) const TILE: usize = 64;

/// Compares and exchanges pairs of rows so that every column is sorted.
#[derive(Clone, Debug)]
pub(super) struct SortingNetwork(Vec<(usize, usize)>);

impl SortingNetwork {
    /// Batcher's merge-exchange network for `n` rows (Knuth, TAOCP 3, 5.2.2, algorithm M).
    pub fn new(n: usize) -> Self {
        let mut comparators = Vec::new();
        let top = n.next_power_of_two() / 2;
        let mut p = top;
        while p > 0 {
            let mut q = top;
            let mut r = 0;
            let mut d = p;
            loop {
                let fits = (0..n.saturating_sub(d)).filter(|i| i & p == r);
                comparators.extend(fits.map(|i| (i, i + d)));
                if q == p {
                    break;
                }
                d = q - p;
                q /= 2;
                r = p;
            }
            p /= 2;
        }
        Self(comparators)
    }

    /// Sorts the columns of `values`, row-major with [`TILE`] columns.
    pub fn sort(&self, values: &mut [f64]) {
        for &(low, high) in &self.0 {
            let (a, b) = rows(values, low, high);
            a.iter_mut().zip(b).for_each(|(a, b)| {
                (*a, *b) = if *b < *a { (*b, *a) } else { (*a, *b) };
            });
        }
    }

    /// As [`Self::sort`], and each value keeps its weight. Equal values are sorted by weight, so
    /// the result does not depend on their order before.
    pub fn sort_with(&self, values: &mut [f64], weights: &mut [f64]) {
        for &(low, high) in &self.0 {
            let (a, b) = rows(values, low, high);
            let (v, w) = rows(weights, low, high);
            for ((a, b), (v, w)) in a.iter_mut().zip(b).zip(v.iter_mut().zip(w)) {
                let is_wrong = *b < *a || (*b == *a && *w < *v);
                (*a, *b) = if is_wrong { (*b, *a) } else { (*a, *b) };
                (*v, *w) = if is_wrong { (*w, *v) } else { (*v, *w) };
            }
        }
    }
}

fn rows(tile: &mut [f64], low: usize, high: usize) -> (&mut [f64], &mut [f64]) {
    let (left, right) = tile.split_at_mut(high * TILE);
    (&mut left[low * TILE..][..TILE], &mut right[..TILE])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A network that sorts all sequences of zeros and ones sorts everything (Knuth, theorem Z).
    #[test]
    fn the_network_sorts() {
        for n in 0..=16usize {
            let network = SortingNetwork::new(n).0;
            for bits in 0..1u32 << n {
                let mut row: Vec<u32> = (0..n).map(|i| bits >> i & 1).collect();
                for &(low, high) in &network {
                    assert!(low < high && high < n);
                    if row[high] < row[low] {
                        row.swap(low, high);
                    }
                }
                assert!(row.is_sorted(), "{n} {bits:b}");
            }
        }
        assert_eq!(SortingNetwork::new(16).0.len(), 63);
        assert_eq!(SortingNetwork::new(64).0.len(), 543);
    }
}
