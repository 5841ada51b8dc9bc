//! Poisson sampling: a private step reads each sequence independently, with the same probability.
//!
//! The privacy accountant relies on that. Shuffling, where each sequence appears exactly once, has
//! no such guarantee (Chua et al. 2024, arXiv:2403.17673).

use super::PrivacySecret;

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
        let rate = (batch as f64 / sequences.max(1) as f64).min(1.0);
        Self { secret, sequences, rate }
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
        let (mut drawn, mut next) = (Vec::new(), 0u64);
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
    fn each_sequence_comes_with_the_same_probability_and_by_itself() {
        let (sequences, batch, steps) = (400, 20, 20_000);
        let sampler = PoissonSampler::new(PrivacySecret([7; 32]), sequences, batch);
        let mut counts = vec![0u32; sequences as usize];
        let (mut sum, mut squares, mut pairs) = (0.0, 0.0, 0.0);
        for step in 0..steps {
            let drawn = sampler.draw(step);
            assert!(drawn.is_sorted_by(|a, b| a < b));
            drawn.iter().for_each(|&sequence| counts[sequence as usize] += 1);
            sum += drawn.len() as f64;
            squares += (drawn.len() as f64).powi(2);
            pairs += f64::from(drawn.contains(&3) && drawn.contains(&4));
        }
        let (steps, rate) = (steps as f64, 0.05);
        let (mean, expected) = (sum / steps, batch as f64);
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
    fn all_sequences_are_drawn_if_the_batch_has_all() {
        let sampler = PoissonSampler::new(PrivacySecret([1; 32]), 9, 9);
        assert_eq!(sampler.draw(4), (0..9).collect::<Vec<_>>());
        assert!(PoissonSampler::new(PrivacySecret([1; 32]), 0, 9).draw(4).is_empty());
    }
}
