//! Moments of the per-step privacy loss, by numerical integration.

use super::dp_sgd::{DpSgd, Neighbour};

/// `ln E[exp(order * loss)]` of one step of `training`, for `order > -1`.
///
/// With `u(x) = q (exp((2x - 1) / 2s^2) - 1)` and `x` normal around 0 with deviation `s`, this is
/// `ln E[(1 + u)^a]`. Here `a` is `order + 1` if the sequence is removed, and `-order` if it is
/// added (Mironov, Talwar and Zhang 2019, arXiv:1908.10530). As `E[u] = 0`, the integral of
/// `(1 + u)^a - 1 - a u` has no cancellation.
///
/// The trapezoidal rule converges exponentially, because the integrand is analytic up to a distance
/// of `pi s^2` from the real line (Trefethen and Weideman 2014, theorem 5.1). What remains is
/// rounding: a relative error below 1e-13.
pub fn log_moment(training: &DpSgd, neighbour: Neighbour, order: f64) -> f64 {
    let rate = training.sampling_rate;
    let noise = training.noise;
    let power = match neighbour {
        Neighbour::Remove => order + 1.0,
        Neighbour::Add => -order,
    };
    let variance = noise * noise;
    if rate == 1.0 {
        return power * (power - 1.0) / (2.0 * variance);
    }
    let spacing = noise.min(variance) / 3.0;
    let first = ((power.min(0.0) - DEVIATIONS * noise) / spacing) as i64;
    let last = ((power.max(1.0) + DEVIATIONS * noise) / spacing) as i64;
    let points = || (first..=last).map(|i| Point::new(i as f64 * spacing, rate, variance));
    // The sum is computed in units of exp(scale), so that it does not overflow.
    let scale = points().map(|p| power * p.log_ratio - p.near).fold(0.0, f64::max);
    let sum: f64 = points().map(|point| point.integrand(power, rate, scale)).sum();
    let integral = sum * spacing / (noise * libm::sqrt(std::f64::consts::TAU));
    if scale == 0.0 {
        libm::log1p(integral)
    } else {
        scale + libm::log(libm::exp(-scale) + integral)
    }
}

/// The integrand is negligible this many standard deviations from its peaks.
const DEVIATIONS: f64 = 14.0;

/// A point of the integral.
struct Point {
    /// `u`
    excess: f64,
    /// `ln(1 + u)`
    log_ratio: f64,
    /// `x^2 / 2s^2`
    near: f64,
    /// `(x - 1)^2 / 2s^2`
    shifted: f64,
}

impl Point {
    fn new(x: f64, rate: f64, variance: f64) -> Self {
        let ratio = (2.0 * x - 1.0) / (2.0 * variance);
        let excess = rate * libm::expm1(ratio);
        let log_ratio = if ratio > 1.0 {
            ratio + libm::log(rate + (1.0 - rate) * libm::exp(-ratio))
        } else {
            libm::log1p(excess)
        };
        let near = x * x / (2.0 * variance);
        Self { excess, log_ratio, near, shifted: (x - 1.0) * (x - 1.0) / (2.0 * variance) }
    }

    /// `((1 + u)^a - 1 - a u) exp(-x^2 / 2s^2 - scale)`
    fn integrand(&self, power: f64, rate: f64, scale: f64) -> f64 {
        let near = libm::exp(-self.near - scale);
        if (power.abs() + 1.0) * self.excess.abs() < 0.5 {
            return near * binomial_remainder(power, self.excess);
        }
        let shifted = libm::exp(-self.shifted - scale);
        let raised = libm::exp(power * self.log_ratio - self.near - scale);
        raised - near - power * rate * (shifted - near)
    }
}

/// `(1 + u)^a - 1 - a u` for small `a u`, as the binomial series from its third term on.
fn binomial_remainder(power: f64, excess: f64) -> f64 {
    let mut term = power * (power - 1.0) / 2.0 * excess * excess;
    let mut sum = 0.0;
    let mut k = 2.0;
    while term.abs() > 1e-18 * f64::abs(sum) {
        sum += term;
        term *= (power - k) / (k + 1.0) * excess;
        k += 1.0;
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renyi divergences by scripts/golden/make_privacy.py.
    #[test]
    fn moments_are_exact_for_integer_and_fractional_orders() {
        for (rate, noise, alpha, divergence) in [
            (0.01, 1.0, 2.0, 1.7181342207454793e-4),
            (0.01, 1.0, 8.0, 8.936439076060318e-4),
            (0.1, 5.0, 32.0, 7.381268913877973e-3),
            (0.001, 0.5, 2.9, 1.3683799536943458e-4),
            (0.01, 1.0, 1.1, 9.241471084686958e-5),
            (1e-6, 1.0, 2.5, 2.1478551877889693e-12),
            (0.5, 2.0, 17.3, 1.4454576067387262),
            (0.9, 0.6, 3.7, 4.994590278339991),
            (0.01, 0.3, 12.5, 64.43882467706608),
        ] {
            let training = DpSgd::new(rate, noise, 1).unwrap();
            let moment = log_moment(&training, Neighbour::Remove, alpha - 1.0) / (alpha - 1.0);
            let error = moment / divergence - 1.0;
            assert!(error.abs() < 1e-14, "{rate} {noise} {alpha}: {moment}, error {error:e}");
        }
    }
}
