//! DP-SGD as a subsampled Gaussian mechanism, and its privacy loss.

use super::Error;

/// A DP-SGD run (Abadi et al. 2016, arXiv:1607.00133).
///
/// Each step samples every sequence independently with the same probability (Poisson sampling),
/// clips each per-sequence gradient to L2 norm `C`, sums them, and adds Gaussian noise to the sum.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DpSgd {
    /// The probability that a step draws a sequence.
    pub(super) sampling_rate: f64,
    pub(super) noise: f64,
    pub(super) steps: u64,
}

impl DpSgd {
    /// `sampling_rate` is the probability that a step samples a sequence, 0 to 1. `noise` is the
    /// noise multiplier: the noise's standard deviation divided by the clipping norm `C`.
    ///
    /// # Errors
    /// [`Error::SamplingRate`] and [`Error::Noise`].
    pub fn new(sampling_rate: f64, noise: f64, steps: u64) -> Result<Self, Error> {
        if !(0.0..=1.0).contains(&sampling_rate) {
            return Err(Error::SamplingRate(sampling_rate));
        }
        if !(0.0..=MOST_NOISE).contains(&noise) {
            return Err(Error::Noise(noise));
        }
        Ok(Self { sampling_rate, noise, steps })
    }

    /// An upper bound on the probability that any step samples a given sequence.
    pub fn use_probability(&self) -> f64 {
        self.sampling_rate * self.steps as f64 * (1.0 + f64::EPSILON)
    }

    /// With a sampling rate of 1, returns a single step with less noise, whose privacy loss is at
    /// least as large. Otherwise returns the run unchanged.
    pub fn in_fewest_steps(self) -> Self {
        if self.sampling_rate < 1.0 || self.steps < 2 {
            return self;
        }
        let noise = self.noise / libm::sqrt(self.steps as f64) * (1.0 - 2.0 * f64::EPSILON);
        Self { noise, steps: 1, ..self }
    }
}

/// The square of a much larger value would overflow.
const MOST_NOISE: f64 = 1e100;

/// How two neighbouring datasets differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Neighbour {
    /// The run's dataset has a sequence that its neighbour lacks.
    Remove,
    /// The run's dataset lacks a sequence that its neighbour has.
    Add,
}

/// A side of a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Smaller losses.
    Smaller,
    /// Larger losses.
    Larger,
}

/// One step, seen along the gradient of the sequence in question.
///
/// Without the sequence, its result `x` is normal around 0. With it, `x` is normal around 1 with
/// probability `sampling_rate`, and else around 0. The privacy loss is the logarithm of the ratio
/// of the two densities.
#[derive(Clone, Copy, Debug)]
pub struct NoisyStep {
    rate: f64,
    noise: f64,
    neighbour: Neighbour,
}

impl NoisyStep {
    /// One step of a run whose sampling rate and noise are positive.
    pub fn new(training: &DpSgd, neighbour: Neighbour) -> Self {
        Self { rate: training.sampling_rate, noise: training.noise, neighbour }
    }

    /// The smallest and the largest loss where `x` is at most `deviations` standard deviations from
    /// 0 and 1.
    pub fn loss_range(&self, deviations: f64) -> (f64, f64) {
        let low = self.removal_loss(-deviations * self.noise);
        let high = self.removal_loss(1.0 + deviations * self.noise);
        match self.neighbour {
            Neighbour::Remove => (low, high),
            Neighbour::Add => (-high, -low),
        }
    }

    /// The tail probabilities beyond `loss`, under the run's dataset and under its neighbour.
    pub fn tails(&self, loss: f64, side: Side) -> (f64, f64) {
        let (removal_loss, above) = match (self.neighbour, side) {
            (Neighbour::Remove, Side::Larger) => (loss, 1.0),
            (Neighbour::Remove, Side::Smaller) => (loss, -1.0),
            (Neighbour::Add, Side::Larger) => (-loss, -1.0),
            (Neighbour::Add, Side::Smaller) => (-loss, 1.0),
        };
        let x = self.result_with_removal_loss(removal_loss);
        let beyond =
            |x: f64| 0.5 * libm::erfc(above * x / self.noise * std::f64::consts::FRAC_1_SQRT_2);
        let without = beyond(x);
        let with = (1.0 - self.rate) * without + self.rate * beyond(x - 1.0);
        match self.neighbour {
            Neighbour::Remove => (with, without),
            Neighbour::Add => (without, with),
        }
    }

    /// `ln(1 - q + q exp((2x - 1) / 2s^2))`
    fn removal_loss(&self, x: f64) -> f64 {
        let ratio = (2.0 * x - 1.0) / (2.0 * self.noise * self.noise);
        if self.rate == 1.0 {
            ratio
        } else if ratio > 0.0 {
            ratio + libm::log(self.rate + (1.0 - self.rate) * libm::exp(-ratio))
        } else {
            libm::log1p(self.rate * libm::expm1(ratio))
        }
    }

    /// The inverse of `removal_loss`; minus infinity for losses that do not occur.
    fn result_with_removal_loss(&self, loss: f64) -> f64 {
        let log = if loss.abs() > 1.0 {
            loss + libm::log1p((-(1.0 - self.rate) * libm::exp(-loss)).max(-1.0))
        } else {
            libm::log((libm::expm1(loss) + self.rate).max(0.0))
        };
        self.noise * self.noise * (log - libm::log(self.rate)) + 0.5
    }
}
