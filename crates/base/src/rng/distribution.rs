//! Uniform, bounded and normally distributed numbers from random bits. They are the same on every
//! machine.

use rayon::prelude::*;

use super::{Address, estimate, join};

impl Address {
    /// Uniform in `[0, 1)`: the top 53 bits of [`Address::bits64`].
    pub fn uniform_f64(self) -> f64 {
        unit(self.bits64())
    }

    /// Uniform in `[0, n)` without bias (Lemire 2019, arXiv:1805.10941). 0 if `n` is 0.
    ///
    /// The candidates are the two halves (words 0 and 1, then 2 and 3) of the bits at up to 256
    /// attempts, counted from 0. The first candidate `c` with `c * n mod 2^64 >= 2^64 mod n` gives
    /// `c * n >> 64`. If none of the 512 candidates meets the condition, the last one is used; the
    /// probability is below 2^-512.
    pub fn below(self, n: u64) -> u64 {
        if n == 0 {
            return 0;
        }
        let threshold = n.wrapping_neg() % n;
        let mut high = 0;
        for attempt in 0..=u8::MAX {
            let [a, b, c, d] = self.attempt(attempt);
            for candidate in [join(a, b), join(c, d)] {
                let product = u128::from(candidate) * u128::from(n);
                high = (product >> 64) as u64;
                if product as u64 >= threshold {
                    return high;
                }
            }
        }
        high
    }

    /// Normally distributed with mean 0 and variance 1, computed in f64 and rounded once.
    ///
    /// The numbers come in pairs (Box and Muller 1958). Numbers `2p` and `2p + 1` of a stream are
    /// the cosine and the sine part from the bits at index `p`.
    pub fn normal_f32(self) -> f32 {
        let pair = normal_pair(self.with_index(self.index / 2));
        pair[(self.index % 2) as usize] as f32
    }
}

/// Fills `out` with normally distributed numbers with mean 0 and standard deviation `std`. Element
/// `i` is number `first.index + i` of the stream, times `std` in f64, rounded once. The result does
/// not depend on threads.
pub fn fill_normal(first: Address, std: f64, out: &mut [f32]) {
    out.par_chunks_mut(CHUNK).enumerate().for_each(|(chunk, out)| {
        let mut index = first.index.wrapping_add((chunk * CHUNK) as u64);
        // Batches begin with the first number of a pair.
        let (odd, even) = out.split_at_mut((index % 2) as usize);
        for out in odd.chunks_mut(1).chain(even.chunks_mut(2 * PAIRS)) {
            let skip = (index % 2) as usize;
            let batch = normal_batch(first.with_index(index - skip as u64), std);
            out.copy_from_slice(&batch.as_flattened()[skip..skip + out.len()]);
            index = index.wrapping_add(out.len() as u64);
        }
    });
}

/// The numbers of [`fill_normal`] from the even index of `first` on. Estimates decide all but about
/// one in a thousand, with the same bits as [`normal_pair`].
fn normal_batch(first: Address, std: f64) -> [[f32; 2]; PAIRS] {
    let address = |pair: usize| first.with_index(first.index.wrapping_add(2 * pair as u64) / 2);
    let (mut xs, mut turns) = ([0.0; PAIRS], [0.0; PAIRS]);
    for pair in 0..PAIRS {
        [xs[pair], turns[pair]] = uniform_pair(address(pair));
    }
    // Never zero, so that the sign of a zero is not left to an estimate.
    let error = std.abs() * estimate::MAX_ERROR + f64::MIN_POSITIVE;
    let (mut low, mut high) = ([[0.0; 2]; PAIRS], [[0.0; 2]; PAIRS]);
    for pair in 0..PAIRS {
        let [cos, sin] = estimate::box_muller(xs[pair], turns[pair]);
        low[pair] = [(std * cos - error) as f32, (std * sin - error) as f32];
        high[pair] = [(std * cos + error) as f32, (std * sin + error) as f32];
    }
    for (pair, (low, high)) in low.iter_mut().zip(&high).enumerate() {
        if low[0].to_bits() != high[0].to_bits() || low[1].to_bits() != high[1].to_bits() {
            *low = normal_pair(address(pair)).map(|z| (std * z) as f32);
        }
    }
    low
}

/// Two independent standard normal numbers.
fn normal_pair(address: Address) -> [f64; 2] {
    let [x, turns] = uniform_pair(address);
    box_muller(x, turns)
}

/// A number in `(0, 1]`, whose logarithm is finite, and one in `[0, 1)`.
#[inline]
fn uniform_pair(address: Address) -> [f64; 2] {
    let [a, b, c, d] = address.words();
    [1.0 - unit(join(a, b)), unit(join(c, d))]
}

/// The Box-Muller transform. `libm` is software, so results are equal on all machines.
fn box_muller(x: f64, turns: f64) -> [f64; 2] {
    let radius = (-2.0 * libm::log(x)).sqrt();
    let (sin, cos) = libm::sincos(std::f64::consts::TAU * turns);
    [radius * cos, radius * sin]
}

/// The top 53 bits as a fraction.
fn unit(bits: u64) -> f64 {
    (bits >> 11) as f64 * 2f64.powi(-53)
}

/// Elements per task of [`fill_normal`].
const CHUNK: usize = 4096;
/// Pairs of normal numbers per batch.
const PAIRS: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Purpose;

    const STREAM: Address = Address { seed: 7, purpose: Purpose::Test, step: 0, index: 0 };

    #[test]
    fn normals_have_the_moments_of_the_normal_distribution() {
        let n = 1 << 18;
        let mut out = vec![0.0; n];
        fill_normal(STREAM, 1.0, &mut out);
        let moment = |p: i32| out.iter().map(|&z| f64::from(z).powi(p)).sum::<f64>() / n as f64;
        // The tolerance is five standard deviations of each estimate: sqrt((E z^2p - (E z^p)^2) /
        // n).
        let root = (n as f64).sqrt();
        assert!(moment(1).abs() < 5.0 / root);
        assert!((moment(2) - 1.0).abs() < 5.0 * 2f64.sqrt() / root);
        assert!(moment(3).abs() < 5.0 * 15f64.sqrt() / root);
        assert!((moment(4) - 3.0).abs() < 5.0 * 96f64.sqrt() / root);
    }

    #[test]
    fn filling_equals_numbers_one_by_one_at_any_offset() {
        for first in [0, 1, 4095, (1 << 40) + 1] {
            let mut out = vec![f32::NAN; 2 * CHUNK + 3];
            fill_normal(STREAM.with_index(first), 1.0, &mut out);
            for i in [0, 1, 2, CHUNK - 1, CHUNK, 2 * CHUNK + 2] {
                assert_eq!(
                    out[i].to_bits(),
                    STREAM.with_index(first + i as u64).normal_f32().to_bits()
                );
            }
        }
    }

    #[test]
    fn filling_has_the_bits_of_libm_at_any_scale() {
        for (std, first) in [(0.02, 0), (1.0, 7), (-3e38, 1), (1e-42, 2), (0.0, u64::MAX - 99)] {
            let mut out = vec![f32::NAN; 1 << 18];
            fill_normal(STREAM.with_index(first), std, &mut out);
            for (i, got) in out.into_iter().enumerate() {
                let index = first.wrapping_add(i as u64);
                let z = normal_pair(STREAM.with_index(index / 2))[(index % 2) as usize];
                assert_eq!(got.to_bits(), ((std * z) as f32).to_bits(), "{std}, number {index}");
            }
        }
    }

    /// The series are worst at the ends of their intervals: odd eighths of a turn, and odd powers
    /// of the square root of two.
    #[test]
    fn estimates_are_far_within_their_error_bound() {
        let around = |x: f64| [x.next_down(), x, x.next_up()];
        let xs = (0..=106 * 4).flat_map(|i| around(libm::exp2(f64::from(i) / -8.0)));
        for x in xs.filter(|x| *x <= 1.0) {
            let turns = (0..=64).flat_map(|i| around(f64::from(i) / 64.0));
            for turns in turns.filter(|turns| (0.0..1.0).contains(turns)) {
                let (got, want) = (estimate::box_muller(x, turns), box_muller(x, turns));
                let error = (got[0] - want[0]).abs() + (got[1] - want[1]).abs();
                assert!(error < estimate::MAX_ERROR / 16.0, "{x}, {turns}: {error:e}");
            }
        }
    }

    /// Golden: initial weights depend on these bits.
    #[test]
    fn normals_are_fixed() {
        let bits: Vec<_> = (0..4).map(|i| STREAM.with_index(i).normal_f32().to_bits()).collect();
        assert_eq!(bits, GOLDEN_NORMALS);
    }

    #[test]
    fn below_is_in_range_and_even() {
        let n = 10;
        let mut counts = [0u32; 10];
        for i in 0..100_000 {
            counts[STREAM.with_index(i).below(n) as usize] += 1;
        }
        // Chi-square with 9 degrees of freedom exceeds 33.7 with probability 1 / 10,000.
        let chi: f64 = counts.iter().map(|&c| (f64::from(c) - 1e4).powi(2) / 1e4).sum();
        assert!(chi < 33.7, "{counts:?}");
        assert_eq!(STREAM.below(0), 0);
        assert_eq!(STREAM.below(1), 0);
        // Just above 2^63, about half of all candidates are rejected.
        let wide = (1 << 63) + 1;
        assert!((0..1000).all(|i| STREAM.with_index(i).below(wide) < wide));
    }

    #[test]
    fn uniforms_stay_below_one() {
        for i in 0..10_000 {
            assert!((0.0..1.0).contains(&STREAM.with_index(i).uniform_f64()));
        }
        assert!(unit(u64::MAX) < 1.0);
    }

    /// An independent Python program gives the same numbers (see `normal_pair` for the formula).
    const GOLDEN_NORMALS: [u32; 4] = [0x3feb_fc67, 0xc002_eeef, 0x3f10_c6c7, 0x3f7d_da5c];
}
