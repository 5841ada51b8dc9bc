//! Loss-spike skipping: skips the update of a step whose loss or gradient norm is an outlier.
//!
//! Mean and variance are exponential moving averages in f64 that start as plain averages (West
//! 1979), so the decision is the same on every machine and survives a resume. A skipped step
//! changes neither weights nor moments nor the averages.

/// Averages of one quantity.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Average {
    mean: f64,
    variance: f64,
}

/// Detects loss spikes from running statistics.
#[derive(Clone, Debug, PartialEq)]
pub struct LossSpikeDetector {
    deviations: f64,
    trusted_after: u64,
    seen: u64,
    skipped: u64,
    loss: Average,
    grad_norm: Average,
}

/// Whether a step's update is applied.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SpikeDecision {
    Apply,
    /// Skip it: the named quantity is too far above its mean.
    Skip {
        /// `loss` or `grad_norm`.
        what: &'static str,
        /// The distance from the mean, in standard deviations.
        deviations: f64,
    },
}

impl LossSpikeDetector {
    /// A detector that accepts values within `deviations` of the mean (0: all values), and all
    /// values in the first `trusted_after` steps.
    pub fn new(deviations: f64, trusted_after: u64) -> Self {
        let (loss, grad_norm) = Default::default();
        Self { deviations, trusted_after, seen: 0, skipped: 0, loss, grad_norm }
    }

    /// Decides on a step, and updates the statistics if it is accepted.
    pub fn judge(&mut self, loss: f64, grad_norm: f64) -> SpikeDecision {
        let observed = [("loss", &self.loss, loss), ("grad_norm", &self.grad_norm, grad_norm)];
        for (what, average, value) in observed {
            let deviations = average.deviations(value);
            let judged = self.deviations > 0.0 && self.seen >= self.trusted_after;
            if judged && deviations > self.deviations {
                self.skipped += 1;
                return SpikeDecision::Skip { what, deviations };
            }
        }
        self.seen += 1;
        let weight = (1.0 / self.seen as f64).max(NEWEST);
        self.loss.add(loss, weight);
        self.grad_norm.add(grad_norm, weight);
        SpikeDecision::Apply
    }

    /// The number of steps skipped so far.
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Counts `steps` steps that were never computed as skipped.
    pub fn add_skipped(&mut self, steps: u64) {
        self.skipped += steps;
    }

    /// The state, for a checkpoint.
    pub fn to_words(&self) -> Vec<u64> {
        let averages = [self.loss, self.grad_norm];
        let bits = averages.iter().flat_map(|a| [a.mean.to_bits(), a.variance.to_bits()]);
        [self.seen, self.skipped].into_iter().chain(bits).collect()
    }

    /// Restores the state from [`Self::to_words`]; false if the words are invalid.
    #[must_use]
    pub fn restore(&mut self, words: &[u64]) -> bool {
        let &[seen, skipped, a, b, c, d] = words else { return false };
        let average = |mean, variance| Average {
            mean: f64::from_bits(mean),
            variance: f64::from_bits(variance),
        };
        self.seen = seen;
        self.skipped = skipped;
        self.loss = average(a, b);
        self.grad_norm = average(c, d);
        true
    }
}

impl Average {
    fn add(&mut self, value: f64, weight: f64) {
        let off = value - self.mean;
        self.mean += weight * off;
        self.variance = (1.0 - weight) * (self.variance + weight * off * off);
    }

    fn deviations(&self, value: f64) -> f64 {
        let deviation = self.variance.sqrt().max(self.mean.abs() * FLOOR);
        if deviation > 0.0 { (value - self.mean) / deviation } else { 0.0 }
    }
}

/// The minimum weight of the newest value: an average over about 100 steps.
const NEWEST: f64 = 0.01;

/// The minimum deviation, as a fraction of the mean, so that a flat curve has no outliers.
const FLOOR: f64 = 1e-3;

#[cfg(test)]
mod tests {
    use super::*;

    fn wave(i: u32) -> f64 {
        5.0 + f64::from(i % 7) * 0.01
    }

    #[test]
    fn spike_is_skipped_and_not_recorded() {
        let mut guard = LossSpikeDetector::new(6.0, 20);
        for i in 0..50 {
            assert_eq!(guard.judge(wave(i), 1.0), SpikeDecision::Apply);
        }
        let before = guard.clone();
        let spike = guard.judge(9.0, 1.0);
        assert!(
            matches!(spike, SpikeDecision::Skip { what: "loss", deviations } if deviations > 6.0)
        );
        assert!(matches!(guard.judge(5.0, 3.0), SpikeDecision::Skip { what: "grad_norm", .. }));
        assert_eq!((guard.skipped(), guard.loss), (2, before.loss));
        assert_eq!(guard.judge(5.0, 1.0), SpikeDecision::Apply);
    }

    #[test]
    fn disabled_or_warming_up_guard_skips_nothing() {
        let mut off = LossSpikeDetector::new(0.0, 0);
        let mut young = LossSpikeDetector::new(3.0, 100);
        for i in 0..50 {
            let value = if i == 40 { 1e9 } else { 1.0 };
            assert_eq!(off.judge(value, value), SpikeDecision::Apply);
            assert_eq!(young.judge(value, value), SpikeDecision::Apply);
        }
    }

    #[test]
    fn guard_state_round_trips() {
        let mut guard = LossSpikeDetector::new(6.0, 20);
        for i in 0..30 {
            guard.judge(wave(i), wave(i * 3));
        }
        let mut copy = LossSpikeDetector::new(6.0, 20);
        assert!(copy.restore(&guard.to_words()));
        assert_eq!(copy, guard);
        assert!(!copy.restore(&[1, 2, 3]));
    }
}
