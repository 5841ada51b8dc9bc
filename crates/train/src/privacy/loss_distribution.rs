//! The privacy loss distribution of one step, discretized on a grid.

use super::dp_sgd::{DpSgd, Neighbour, NoisyStep, Side};

/// A distribution of losses that are integer multiples of a spacing. It is never more private than
/// the step.
///
/// The losses between two grid points move to these two, so that both datasets keep their
/// probabilities ("connect the dots", Doroshenko et al. 2022, arXiv:2207.04380). So the error falls
/// with the square of the spacing. To cover all rounding errors, a little more moves to the upper
/// point.
#[derive(Debug)]
pub struct LossDistribution {
    /// The smallest loss, in units of the spacing.
    pub lowest: i64,
    /// The probabilities of the losses from `lowest` on.
    pub masses: Vec<f64>,
    /// The probability of larger losses. They count as infinite.
    pub infinite: f64,
}

impl LossDistribution {
    /// The privacy losses of a step. Losses of outputs beyond `deviations` standard deviations are
    /// rounded up, the largest to infinity. `None` if the spacing would need too many points.
    pub fn new(
        training: &DpSgd,
        neighbour: Neighbour,
        spacing: f64,
        deviations: f64,
    ) -> Option<Self> {
        let step = NoisyStep::new(training, neighbour);
        let (low, high) = step.loss_range(deviations);
        if high - low > MOST_LOSSES * spacing {
            return None;
        }
        let lowest = (low / spacing).floor().min(-1.0) as i64;
        let highest = (high / spacing).ceil().max(1.0) as i64;
        let rounding = rounding(training.noise, deviations);
        let one_up = -libm::expm1(-spacing);

        let mut masses = vec![0.0; (highest - lowest + 1) as usize];
        let mut side = Side::Smaller;
        let mut tails = step.tails(lowest as f64 * spacing, side);
        masses[0] = tails.0;
        for (i, cell) in (lowest..highest).zip(0..) {
            if i == 0 {
                // The smaller tail has more significant digits.
                side = Side::Larger;
                tails = step.tails(0.0, side);
                masses[cell] += 4.0 * rounding;
            }
            let next = step.tails((i + 1) as f64 * spacing, side);
            let factor = libm::exp(i as f64 * spacing);
            let (own, other, largest) = match side {
                Side::Smaller => (next.0 - tails.0, next.1 - tails.1, next),
                Side::Larger => (tails.0 - next.0, tails.1 - next.1, tails),
            };
            let own = own.max(0.0) * (1.0 + rounding);
            let error = rounding * (largest.0 + factor * largest.1);
            let moved_up = ((own - factor * other + error) / one_up).clamp(0.0, own);
            masses[cell] += own - moved_up;
            masses[cell + 1] += moved_up;
            tails = next;
        }
        Some(Self { lowest, masses, infinite: tails.0 * (1.0 + rounding) })
    }
}

/// An upper bound on the relative error of a tail: that of the error function, of its argument, and
/// of the loss there.
fn rounding(noise: f64, deviations: f64) -> f64 {
    let largest_loss = (1.0 + deviations * noise) / (noise * noise);
    8.0 * f64::EPSILON * (2.0 + deviations * deviations + largest_loss)
}

/// Enough for any step, unless its losses are rare and far above those of the whole run.
const MOST_LOSSES: f64 = 2e6;
