//! Composes privacy loss distributions by FFT convolution.

use std::f64::consts::PI;

use super::fourier::{Complex, Fourier};

/// The distribution of an integer-valued sum.
#[derive(Debug)]
pub struct SumDistribution {
    /// Upper bounds of the probabilities of some sums, divided by `exp(log_scale)`.
    pub masses: Vec<f64>,
    /// An upper bound on the log probability of all sums.
    pub log_scale: f64,
}

/// Adds up `steps` losses with the same distribution. `masses` has the probabilities of the losses
/// from `lowest` on, which is below 0. The result has the sums from `lowest_sum` on. Other sums
/// wrap around, and only add to it.
///
/// The transform of `masses` is raised to the power `steps`, so it must be exact where it is
/// near 1. There it is computed as `1 + (z - 1) G(z)`, where `G` is the transform of the tails of
/// the distribution.
pub fn compose(
    masses: &[f64],
    lowest: i64,
    steps: u64,
    lowest_sum: i64,
    length: usize,
) -> SumDistribution {
    if steps == 1 {
        let mass = |i| masses.get(usize::try_from(lowest_sum + i - lowest).ok()?).copied();
        let masses = (0..length as i64).map(|i| mass(i).unwrap_or(0.0)).collect();
        return SumDistribution { masses, log_scale: 0.0 };
    }
    let position = |loss: i64| loss.rem_euclid(length as i64) as usize;
    let mut values = vec![Complex::default(); length];
    // The probabilities of larger losses from 0 on, and minus those of smaller or equal ones below
    // 0.
    let (mut larger, mut smaller, mut size) =
        (CompensatedSum::default(), CompensatedSum::default(), 0.0);
    let zero = -lowest as usize;
    for (i, mass) in masses.iter().enumerate().skip(zero + 1).rev() {
        larger.add(*mass);
        values[position(lowest + i as i64 - 1)].re += larger.value();
        size += larger.value();
    }
    for (i, mass) in masses.iter().enumerate().take(zero) {
        smaller.add(*mass);
        values[position(lowest + i as i64)].re -= smaller.value();
        size += smaller.value();
    }
    let total = larger.value() + smaller.value() + masses[zero];

    let mut direct = vec![Complex::default(); length];
    for (i, mass) in masses.iter().enumerate() {
        direct[position(lowest + i as i64)].re += mass;
    }
    let fourier = Fourier::new(length);
    fourier.forward(&mut values);
    fourier.forward(&mut direct);
    let steps = steps as f64;
    let rounding = Fourier::rounding(length);
    let mut error = 0.0;
    for (i, (value, direct)) in values.iter_mut().zip(direct).enumerate() {
        let difference = root_minus_one(Fourier::frequency(i, length), length);
        let relative_size = difference.abs() * size / total;
        let excess = if relative_size < 1.0 {
            difference * *value * (1.0 / total)
        } else {
            direct * (1.0 / total) - Complex { re: 1.0, im: 0.0 }
        };
        let excess_error = rounding * relative_size.min(1.0);
        let (power, power_error) = power_of_one_plus(excess, excess_error, steps);
        error += power_error + rounding * power.abs();
        *value = power;
    }
    fourier.backward(&mut values);
    let bound = |i| (values[position(lowest_sum + i as i64)].re.max(0.0) + error) / length as f64;
    let log_scale = steps * (libm::log(total) + 4.0 * f64::EPSILON);
    SumDistribution { masses: (0..length).map(bound).collect(), log_scale }
}

/// `exp(-2 pi i frequency / length) - 1`, with all digits.
fn root_minus_one(frequency: i64, length: usize) -> Complex {
    let (sin, cos) = libm::sincos(PI * frequency as f64 / length as f64);
    Complex { re: -2.0 * sin * sin, im: -2.0 * sin * cos }
}

/// `(1 + excess)^exponent` and the bound of its error, if `excess` has the error `excess_error`.
fn power_of_one_plus(excess: Complex, excess_error: f64, exponent: f64) -> (Complex, f64) {
    let base = Complex { re: 1.0 + excess.re, im: excess.im };
    let size = base.abs().max(1e-30);
    let log_size = if excess.abs() < 0.5 {
        0.5 * libm::log1p(2.0 * excess.re + excess.re * excess.re + excess.im * excess.im)
    } else {
        libm::log(size)
    };
    let log_power = exponent * log_size;
    let relative = (excess_error + 8.0 * f64::EPSILON * excess.abs()) / size;
    let log_factor =
        exponent * libm::log1p(relative) + 4.0 * f64::EPSILON * (2.0 + log_power.abs());
    if log_power + log_factor < -100.0 {
        return (Complex::default(), 1e-43);
    }
    let power = libm::exp(log_power);
    let (sin, cos) = libm::sincos(exponent * libm::atan2(base.im, base.re));
    (Complex { re: power * cos, im: power * sin }, power * libm::expm1(log_factor))
}

/// A sum whose rounding errors are added up apart (Neumaier 1974).
#[derive(Default)]
struct CompensatedSum {
    sum: f64,
    lost: f64,
}

impl CompensatedSum {
    fn add(&mut self, value: f64) {
        let sum = self.sum + value;
        self.lost += if self.sum.abs() >= value.abs() {
            (self.sum - sum) + value
        } else {
            (value - sum) + self.sum
        };
        self.sum = sum;
    }

    fn value(&self) -> f64 {
        self.sum + self.lost
    }
}
