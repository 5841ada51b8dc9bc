//! The Renyi differential privacy (RDP) accountant (Mironov 2017, arXiv:1702.07476).

use super::dp_sgd::{DpSgd, Neighbour};
use super::minimum::minimize;
use super::moments::log_moment;

/// An upper bound of epsilon for a `training` with steps, noise and a rate above 0.
///
/// Of both neighbours, the removal has the larger divergence (Mironov, Talwar and Zhang 2019,
/// arXiv:1908.10530). The conversion to epsilon is that of Canonne, Kamath and Steinke 2020,
/// arXiv:2004.00010, proposition 12. Every order gives a bound. The result is that of the best
/// order, integer or not.
pub fn epsilon(training: &DpSgd, delta: f64) -> f64 {
    let bound = |order| {
        let moment = training.steps as f64 * log_moment(training, Neighbour::Remove, order);
        let alpha = order + 1.0;
        let budget = -libm::log(delta) - libm::log(alpha);
        (moment * (1.0 + ROUNDING) + budget) / order + libm::log(order / alpha)
    };
    let (low, high) = order_range(training, -libm::log(delta));
    let epsilon = bound(minimize(low, high, bound));
    if epsilon.is_nan() {
        return f64::INFINITY;
    }
    (epsilon + ROUNDING * (1.0 + epsilon.abs())).max(0.0)
}

/// The orders among which `(steps * log_moment(order) + budget) / order` has its minimum.
pub fn order_range(training: &DpSgd, budget: f64) -> (f64, f64) {
    let rate = training.sampling_rate;
    let noise = training.noise;
    let deviations = noise * libm::sqrt(2.0 * budget);
    // The best order without sampling.
    let least = deviations / libm::sqrt(training.steps as f64);
    // Moments grow at least as if all losses were smaller by the factor `rate`. Above some order,
    // they grow as if there was no sampling. The last bound only saves time.
    let most = (least / rate)
        .min(deviations - 2.0 * noise * noise * libm::log(rate) + 1.0)
        .min(MOST_ORDER * noise);
    (least.min(most) / 4.0, 2.0 * most)
}

/// Larger orders are best only where epsilon is close to 0. In units of the noise.
const MOST_ORDER: f64 = 1e3;

/// An upper bound on the relative error of a moment.
const ROUNDING: f64 = 1e-12;
