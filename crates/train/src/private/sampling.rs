//! Poisson sampling: a private step reads each sequence independently, with the same probability.
//!
//! The privacy accountant relies on that. Shuffling, where each sequence appears exactly once, has
//! no such guarantee (Chua et al. 2024, arXiv:2403.17673).

use super::{PrivacyConfig, PrivacySecret};

/// Samples the sequences of each step. The sample must stay private, so it derives from the secret.
#[derive(Clone, Debug)]
pub struct PoissonSampler {
    secret: PrivacySecret,
    sequences: u64,
    rate: f64,
}

impl PoissonSampler {
    /// For data with this many `sequences`, of which a step reads `batch` on average.
    pub fn new(secret: PrivacySecret, sequences: u64, batch: usize) -> Self {
        Self::with_rate(secret, sequences, PrivacyConfig::OFF.sampling_rate(batch, sequences))
    }

    /// The same if a step reads each with the probability `rate`.
    pub(super) fn with_rate(secret: PrivacySecret, sequences: u64, rate: f64) -> Self {
        Self { secret, sequences, rate }
    }

    /// Where a step reads within a `document` that is longer than a sequence, from 0 to 1.
    pub(super) fn place(&self, step: u64, document: u64) -> f64 {
        self.secret.numbers(step, "place", document).uniform()
    }

    /// The same with another secret.
    pub(super) fn keyed_with(&self, secret: PrivacySecret) -> Self {
        Self { secret, ..self.clone() }
    }

    /// The probability that a sequence is in a step.
    pub fn rate(&self) -> f64 {
        self.rate
    }

    /// The sequences of a step, ascending.
    ///
    /// The gaps between them are geometrically distributed, so the cost depends only on their
    /// number.
    pub fn draw(&self, step: u64) -> Vec<u64> {
        let mut numbers = self.secret.numbers(step, "sampling", 0);
        let mut drawn = Vec::new();
        let mut next = 0u64;
        let log_missed = libm::log1p(-self.rate);
        loop {
            let missed = libm::log(numbers.uniform()) / log_missed;
            // The cast rounds down and saturates.
            next = next.saturating_add(missed as u64);
            if next >= self.sequences {
                return drawn;
            }
            drawn.push(next);
            next += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_are_sampled_independently_with_equal_probability() {
        let sequences = 400;
        let batch = 20;
        let steps = 20_000;
        let sampler = PoissonSampler::new(PrivacySecret([7; 32]), sequences, batch);
        let mut counts = vec![0u32; sequences as usize];
        let mut sum = 0.0;
        let mut squares = 0.0;
        let mut pairs = 0.0;
        for step in 0..steps {
            let drawn = sampler.draw(step);
            assert!(drawn.is_sorted_by(|a, b| a < b));
            for &sequence in &drawn {
                counts[sequence as usize] += 1;
            }
            sum += drawn.len() as f64;
            squares += (drawn.len() as f64).powi(2);
            pairs += f64::from(drawn.contains(&3) && drawn.contains(&4));
        }
        let steps = steps as f64;
        let rate = 0.05;
        let mean = sum / steps;
        let expected = batch as f64;
        let variance = squares / steps - mean * mean;
        assert!((mean - expected).abs() < 0.2, "{mean}");
        // The binomial variance. A fixed-size batch would have none.
        assert!((variance - expected * (1.0 - rate)).abs() < 1.0, "{variance}");
        assert!((pairs / steps - rate * rate).abs() < 0.002, "{pairs}");
        // Five standard deviations.
        let spread = 5.0 * (steps * rate * (1.0 - rate)).sqrt();
        assert!(counts.iter().all(|&count| (f64::from(count) - steps * rate).abs() < spread));
    }

    #[test]
    fn full_batch_samples_every_sequence() {
        let sampler = PoissonSampler::new(PrivacySecret([1; 32]), 9, 9);
        assert_eq!(sampler.draw(4), (0..9).collect::<Vec<_>>());
        assert!(PoissonSampler::new(PrivacySecret([1; 32]), 0, 9).draw(4).is_empty());
    }
}
