//! A keyed permutation of `[0, n)`. Any position is computed in O(1), without a table.
//!
//! A Feistel network in radix `a = ceil(sqrt(n))` with cycle walking (Black and Rogaway 2002,
//! "Ciphers with arbitrary finite domains", methods 2 and 3). It acts on `x = l * a + r` below
//! `a * a`. Round `k = 0..8`, with `w` the 64 bits at (seed, `Purpose::Permutation`, step = epoch,
//! index = `k << 32 | r`):
//!
//! ```text
//! (l, r) <- (r, (l + (w * a >> 64)) mod a)
//! ```
//!
//! If a result is `n` or more, it goes through the network again, until it is below `n`. Fewer than
//! `2 sqrt(n) + 1` of the `a * a` values are too large, so on average `1 + 2 / sqrt(n)` passes are
//! enough.

use crate::rng::{Address, Purpose};

/// One order of `[0, n)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permutation {
    n: u64,
    radix: u64,
    seed: u64,
    epoch: u64,
}

impl Permutation {
    /// The most elements a permutation can have.
    pub const MAX_LEN: u64 = 1 << 62;

    /// The order of `[0, n)` in `epoch` under `seed`. A larger `n` is treated as [`Self::MAX_LEN`].
    /// Only the low 48 bits of `epoch` count.
    pub fn new(n: u64, seed: u64, epoch: u64) -> Self {
        let n = n.min(Self::MAX_LEN);
        // The integer root rounds down, and n is at most 2^62, so nothing overflows.
        let root = n.isqrt();
        let radix = if root * root < n { root + 1 } else { root };
        Self { n, radix, seed, epoch }
    }

    /// The element at `position`. `None` if `position >= n`.
    pub fn get(&self, position: u64) -> Option<u64> {
        if position >= self.n {
            return None;
        }
        // The network permutes `[0, a * a)`, so this follows a cycle that contains the position,
        // and therefore ends.
        let mut x = self.forward(position);
        while x >= self.n {
            x = self.forward(x);
        }
        Some(x)
    }

    fn forward(&self, x: u64) -> u64 {
        let (mut l, mut r) = (x / self.radix, x % self.radix);
        for round in 0..ROUNDS {
            (l, r) = (r, (l + self.round(round, r)) % self.radix);
        }
        l * self.radix + r
    }

    /// The round function: a number below the radix.
    fn round(&self, round: u64, half: u64) -> u64 {
        let index = round << 32 | half;
        let address =
            Address { seed: self.seed, purpose: Purpose::Permutation, step: self.epoch, index };
        ((u128::from(address.bits64()) * u128::from(self.radix)) >> 64) as u64
    }
}

/// Four rounds make a pseudorandom permutation of large domains. Eight also mix small ones.
const ROUNDS: u64 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_element_stands_once() {
        for n in (1..70).chain([255, 256, 257, 1000, 4096, 10_007]) {
            for epoch in 0..3 {
                let permutation = Permutation::new(n, 9, epoch);
                let mut seen = vec![false; n as usize];
                for position in 0..n {
                    let element = permutation.get(position).unwrap();
                    assert!(!std::mem::replace(&mut seen[element as usize], true));
                }
                assert_eq!(permutation.get(n), None);
                assert_eq!(permutation.get(u64::MAX), None);
            }
        }
        assert_eq!(Permutation::new(0, 1, 1).get(0), None);
    }

    /// The first element of small orders, over many epochs: all are about equally frequent.
    #[test]
    fn small_orders_are_even() {
        for n in 2..9 {
            let epochs = 8000;
            let mut counts = vec![0; n as usize];
            for epoch in 0..epochs {
                counts[Permutation::new(n, 4, epoch).get(0).unwrap() as usize] += 1;
            }
            let mean = epochs as f64 / n as f64;
            let chi: f64 = counts.iter().map(|&c| (f64::from(c) - mean).powi(2) / mean).sum();
            // With seven degrees of freedom, chi squared exceeds 29.9 once in 10,000 cases.
            assert!(chi < 29.9, "{n}: {counts:?}");
        }
    }

    /// Neighbours in the corpus are usually not neighbours in the order.
    #[test]
    fn large_orders_look_random() {
        let n = 1 << 20;
        let permutation = Permutation::new(n, 1, 0);
        let near = (0..100_000u64)
            .filter(|&p| {
                permutation.get(p).unwrap().abs_diff(permutation.get(p + 1).unwrap()) < n / 1000
            })
            .count();
        // Expected value: 100,000 times 2/1000, with a standard deviation of 14.
        assert!((120..280).contains(&near), "{near}");
    }

    /// Fixed values, equal to those of a Python program for the definition above. Runs depend on
    /// the order of the data, so it must not change.
    #[test]
    fn orders_are_fixed() {
        let at = |n, seed, epoch| {
            let permutation = Permutation::new(n, seed, epoch);
            [0, 1, 2, n - 1].map(|p| permutation.get(p).unwrap())
        };
        assert_eq!(at(10, 1, 0), [3, 6, 2, 0]);
        assert_eq!(at(1_000_003, 1, 0), [476_076, 693_167, 733_694, 6_836]);
        assert_eq!(
            at(1 << 40, 7, 3),
            [47_680_437_430, 626_872_431_538, 716_967_406_056, 636_388_905_403]
        );
        assert_eq!(
            at(Permutation::MAX_LEN, u64::MAX, 1),
            [
                409_928_748_459_714_901,
                3_773_679_632_932_275_261,
                633_320_257_241_418_681,
                146_806_100_672_264_538
            ]
        );
    }
}
