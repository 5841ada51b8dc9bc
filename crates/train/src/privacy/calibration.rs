//! Calibrates the noise multiplier to a target epsilon.

use super::{DpSgd, Error, LEAST_NOISE, check_delta, epsilon, rdp};

/// Returns the smallest noise multiplier whose epsilon is at most `target`.
///
/// The epsilon of the result is at most 1e-6 below the target. The result is 0 if a sequence is
/// read with a probability of at most `delta`.
///
/// # Errors
/// [`Error::SamplingRate`], [`Error::Delta`], and [`Error::Epsilon`] if the target is not within
/// 0.001 to 100.
pub fn least_noise(sampling_rate: f64, steps: u64, target: f64, delta: f64) -> Result<f64, Error> {
    check_delta(delta)?;
    if !(1e-3..=100.0).contains(&target) {
        return Err(Error::Epsilon(target));
    }
    let training = |noise| DpSgd::new(sampling_rate, noise, steps);
    if training(0.0)?.use_probability() <= delta {
        return Ok(0.0);
    }
    // Nearly a straight line over the logarithm of the noise. Its root is half the tolerance below
    // the target.
    let excess = |epsilon: f64| libm::log((epsilon / target).clamp(1e-3, 1e3)) + TOLERANCE / 2.0;
    let by_rdp = find_noise(1.0, |noise| Ok(excess(rdp::epsilon(&training(noise)?, delta))))?;
    find_noise(by_rdp, |noise| Ok(excess(epsilon(&training(noise)?, delta)?.epsilon)))
}

/// The noise where `excess`, which falls with the noise, is at most half the [`TOLERANCE`] from 0.
/// If it is below 0 everywhere, the result is [`LEAST_NOISE`]. The search begins at `start`.
fn find_noise(start: f64, excess: impl Fn(f64) -> Result<f64, Error>) -> Result<f64, Error> {
    let (mut low, mut high) = (start, start);
    let mut at_low = excess(start)?;
    let mut at_high = at_low;
    let mut factor = 0.9;
    while at_low < 0.0 {
        if low <= LEAST_NOISE {
            return Ok(LEAST_NOISE);
        }
        (high, at_high) = (low, at_low);
        low = (low * factor).max(LEAST_NOISE);
        at_low = excess(low)?;
        factor *= factor;
    }
    while at_high > 0.0 {
        (low, at_low) = (high, at_high);
        high *= 2.0;
        at_high = excess(high)?;
    }
    // Regula falsi on a log scale. An endpoint retained twice is halved (the Illinois method).
    let mut last_sign = 0.0;
    while high / low > 1.0 + 1e-12 {
        let share = at_low / (at_low - at_high);
        let middle = low * libm::pow(high / low, share);
        let at_middle = excess(middle)?;
        if at_middle.abs() <= TOLERANCE / 2.0 {
            return Ok(middle);
        }
        let stays = at_middle.signum() == last_sign;
        last_sign = at_middle.signum();
        if at_middle > 0.0 {
            (low, at_low) = (middle, at_middle);
            at_high *= if stays { 0.5 } else { 1.0 };
        } else {
            (high, at_high) = (middle, at_middle);
            at_low *= if stays { 0.5 } else { 1.0 };
        }
    }
    Ok(high)
}

/// The tolerance, relative to epsilon.
const TOLERANCE: f64 = 1e-8;
