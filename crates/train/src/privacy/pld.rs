//! The privacy loss distribution (PLD) accountant.
//!
//! Per-step losses add up, so their distribution is a convolution, computed here by FFT (Koskela et
//! al. 2020, arXiv:1906.03049). The result is an upper bound: discretization, rounding, wrap-around
//! and truncation errors can only increase it.

use super::composition::{SumDistribution, compose};
use super::dp_sgd::{DpSgd, Neighbour};
use super::loss_distribution::LossDistribution;
use super::minimum::minimize;
use super::moments::log_moment;
use super::rdp::order_range;

/// An upper bound of epsilon for a `training` with steps, noise and a rate above 0. `None` if
/// losses are too large for this accountant, as with very little noise.
pub fn epsilon(training: &DpSgd, delta: f64) -> Option<f64> {
    let remove = epsilon_against(training, Neighbour::Remove, delta)?;
    let add = epsilon_against(training, Neighbour::Add, delta)?;
    Some(remove.max(add))
}

/// The bound for one of the two neighbours.
fn epsilon_against(training: &DpSgd, neighbour: Neighbour, delta: f64) -> Option<f64> {
    let steps = training.steps as f64;
    let budget = NEGLIGIBLE - libm::log(delta);
    let window = Window::new(training, neighbour, delta)?;
    let deviations = libm::sqrt(2.0 * (budget + libm::log(steps)));
    let step = LossDistribution::new(training, neighbour, window.spacing, deviations)?;

    // Losses above the window, by Chernoff's bound.
    let moment = log_moment(training, neighbour, window.tail_order);
    let tail = tilt(&step, window.spacing, window.tail_order, moment);
    let rounding = tail.len() as f64 * f64::EPSILON;
    let log_tail = steps * (moment + libm::log(tail.iter().sum::<f64>()) + rounding);
    let top = (window.lowest + LENGTH as i64) as f64 * window.spacing;
    let above = steps * step.infinite + libm::exp(log_tail - window.tail_order * top);

    let moment = log_moment(training, neighbour, window.tilt);
    let masses = tilt(&step, window.spacing, window.tilt, moment);
    let mut sum = compose(&masses, step.lowest, training.steps, window.lowest, LENGTH);
    sum.log_scale += steps * moment;
    window.epsilon(&sum, delta * (1.0 - ROUNDING) - above)
}

/// The range of total losses that is computed.
///
/// Their probabilities are computed times `exp(tilt * loss)`. So the rounding errors of the
/// transform are small for large losses, which are rare.
struct Window {
    /// The distance between two losses.
    spacing: f64,
    /// The smallest loss, in units of the spacing.
    lowest: i64,
    /// 0 or more.
    tilt: f64,
    /// The order of the moment that gives the best bound for losses above the window.
    tail_order: f64,
}

impl Window {
    fn new(training: &DpSgd, neighbour: Neighbour, delta: f64) -> Option<Self> {
        let steps = training.steps as f64;
        let budget = -libm::log(delta);
        let moment = |order| steps * log_moment(training, neighbour, order);
        let (least, most) = order_range(training, budget + NEGLIGIBLE);
        // The larger the tilt, the more losses are needed. So it is no larger than rounding errors
        // demand.
        let spare = (17.0 - 0.5 * libm::log(steps)).clamp(0.0, budget);
        let best_order = minimize(least, most, |order| (moment(order) + budget) / order);
        let tilt = best_order * (1.0 - libm::sqrt(spare / budget));
        // Chernoff's bounds: losses outside of low..high are negligible, also after the tilt.
        let high = |gap| (moment(tilt + gap) + budget + NEGLIGIBLE) / gap;
        let gap = minimize(least / 10.0, most, high);
        let tail_order = tilt + gap;
        let high = high(gap);
        // Mass that wraps around to the top of the window is tilted back there.
        let low_budget = (budget + NEGLIGIBLE - tilt * high).max(1.0);
        let low = |order: f64| (moment(-order) + low_budget) / order;
        let low = -low(minimize(least, 10.0 * most, low));
        if high.is_nan() || high > LARGEST_LOSS || low.is_nan() || low >= high {
            return None;
        }
        let spacing = (high - low) / (LENGTH - 1) as f64;
        Some(Self { spacing, lowest: (low / spacing).floor() as i64, tilt, tail_order })
    }

    /// The smallest epsilon with at most `delta`, which is the mean of
    /// `max(0, 1 - exp(epsilon - loss))`.
    fn epsilon(&self, sum: &SumDistribution, delta: f64) -> Option<f64> {
        let down = -libm::expm1(-self.spacing);
        // With the loss of a grid point as epsilon: delta, and the mean of `exp(epsilon - loss)`
        // over the larger losses.
        let mut at_place = 0.0;
        let mut weight = 0.0;
        for (i, mass) in sum.masses.iter().enumerate().rev() {
            let loss = (self.lowest + i as i64) as f64 * self.spacing;
            weight += mass * libm::exp(sum.log_scale - self.tilt * loss);
            let next = at_place + down * weight;
            if next.is_nan() || next > delta {
                let epsilon = loss + libm::log1p(-(delta - at_place) / weight);
                return epsilon.is_finite().then_some(epsilon.max(0.0));
            }
            at_place = next;
            weight *= 1.0 - down;
        }
        Some((self.lowest as f64 * self.spacing).max(0.0))
    }
}

/// The probabilities of `step` times `exp(tilt * loss - log_scale)`, rounded up.
fn tilt(step: &LossDistribution, spacing: f64, tilt: f64, log_scale: f64) -> Vec<f64> {
    let tilted = |(i, mass): (i64, &f64)| {
        let exponent = tilt * (step.lowest + i) as f64 * spacing;
        let rounding = 4.0 * f64::EPSILON * (1.0 + exponent.abs() + log_scale.abs());
        mass * libm::exp(exponent - log_scale + rounding)
    };
    (0..).zip(&step.masses).map(tilted).collect()
}

/// Number of losses in a window.
const LENGTH: usize = 1 << 18;

/// Probabilities below delta times `exp(-NEGLIGIBLE)` may be overestimated.
const NEGLIGIBLE: f64 = 20.0;

/// `exp` of a larger loss overflows.
const LARGEST_LOSS: f64 = 700.0;

/// An upper bound on the relative error of the sums over all losses.
const ROUNDING: f64 = 1e-9;
