//! The accountant against exact values and other accountants, and properties of all runs.

#![allow(clippy::unwrap_used, reason = "tests")]

use neuroshard_train::privacy::{Accountant, DpSgd, Error, epsilon, least_noise};

fn bound(rate: f64, noise: f64, steps: u64, delta: f64) -> f64 {
    epsilon(&DpSgd::new(rate, noise, steps).unwrap(), delta).unwrap().epsilon
}

/// Exact values, by scripts/golden/make_privacy.py. Steps that read everything are one step with
/// less noise.
#[test]
fn bounds_are_just_above_exact_values() {
    for (rate, noise, steps, delta, exact) in [
        (1.0, 10.0, 100, 1e-5, 4.37717809568),
        (0.5, 1.0, 1, 1e-5, 3.53399798544),
        (0.01, 1.0, 1, 1e-5, 0.19945044779),
        (0.9, 3.0, 1, 1e-3, 0.76383921148),
        (0.01, 0.1, 1, 1e-5, 75.4273559081),
        (256.0 / 60000.0, 1.1, 14040, 1e-5, 2.37955452),
        (0.001, 0.8, 10000, 1e-6, 0.94719568),
        (0.1, 5.0, 1000, 1e-10, 4.09429758),
        (0.0002048, 0.632, 5000, 1e-9, 1.99629476),
    ] {
        let bound = bound(rate, noise, steps, delta);
        let is_close = (exact..exact + 1e-4 * (1.0 + exact)).contains(&bound);
        assert!(is_close, "{rate} {noise} {steps} {delta}: {bound}, but exactly {exact}");
    }
}

/// prv_accountant 0.2.0, with an error of 0.001, brackets epsilon. The last column is the upper
/// bound of dp-accounting 0.6.0 with a grid of 1e-5.
#[test]
fn bounds_agree_with_other_accountants() {
    for (rate, noise, steps, delta, low, high, other) in [
        (256.0 / 60000.0, 1.1, 14040, 1e-5, 2.378411, 2.380699, 2.379555),
        (0.01, 1.0, 1000, 1e-5, 1.827105, 1.829369, 1.8282367),
        (0.01, 1.0, 10000, 1e-5, 6.186385, 6.189040, 6.187712),
        (0.001, 0.8, 10000, 1e-6, 0.946116, 0.948276, 0.947196),
        (0.05, 2.0, 500, 1e-6, 2.871485, 2.873767, 2.8726258),
        (1.0, 10.0, 100, 1e-5, 4.375945, 4.378412, 4.3771781),
        (0.001, 0.5, 20000, 1e-8, 10.107055, 10.110072, 10.108563),
    ] {
        let bound = bound(rate, noise, steps, delta);
        let row = format!("{rate} {noise} {steps} {delta}: {bound}");
        assert!((low..high).contains(&bound), "{row} is not within {low}..{high}");
        assert!((bound - other).abs() < 1e-4, "{row}, but others say {other}");
    }
}

#[test]
fn epsilon_grows_with_steps_and_rate_and_falls_with_noise_and_delta() {
    let (rate, noise, steps, delta) = (0.003, 0.9, 700, 1e-7);
    let middle = bound(rate, noise, steps, delta);
    for (change, larger) in [
        ("more steps", bound(rate, noise, steps + 10, delta)),
        ("a larger rate", bound(rate * 1.01, noise, steps, delta)),
        ("less noise", bound(rate, noise * 0.99, steps, delta)),
        ("a smaller delta", bound(rate, noise, steps, delta * 0.9)),
    ] {
        assert!(larger > middle, "{change}: {larger}, and {middle} before");
    }
    // Also where a sequence is hardly ever read.
    let rare = [20, 100, 400].map(|steps| bound(4e-12, 0.4, steps, 1e-13));
    assert!(rare.is_sorted() && rare[2] < 0.1, "{rare:?}");
    // A run leaks at most the sum of its parts.
    assert!(bound(rate, noise, 2 * steps, 2.0 * delta) < 2.0 * middle);
}

#[test]
fn the_smallest_noise_has_the_epsilon_that_was_asked_for() {
    for (rate, steps, target, delta) in [(2e-4, 5000, 2.0, 1e-9), (1.0, 100, 8.0, 1e-5)] {
        let noise = least_noise(rate, steps, target, delta).unwrap();
        let reached = bound(rate, noise, steps, delta);
        assert!((target - 1e-6..=target).contains(&reached), "{noise}: {reached}, not {target}");
    }
    assert_eq!(least_noise(0.0, 100, 1.0, 1e-5), Ok(0.0));
}

#[test]
fn extreme_runs_have_a_result() {
    for (rate, noise, steps, delta, low, high) in [
        (0.01, 1.0, 0, 1e-5, 0.0, 0.0),
        (0.0, 0.0, 100, 1e-5, 0.0, 0.0),
        // Most probably, no step reads the sequence.
        (1e-9, 0.0, 100, 1e-6, 0.0, 0.0),
        (0.01, 0.0, 1, 1e-5, f64::INFINITY, f64::INFINITY),
        (1.0, 0.1, 1_000_000, 1e-5, f64::INFINITY, f64::INFINITY),
        // Exactly 0.71370015.
        (1e-4, 1.0, 1_000_000, 1e-9, 0.71370015, 0.715),
        (1e-3, 1.0, 1_000_000, 1e-100, 30.3, 30.8),
        (0.3, 3.0, u64::MAX, 1e-6, 1e15, 1e18),
        (0.1, 1e100, 10, 1e-6, 0.0, 1e-9),
    ] {
        let bound = bound(rate, noise, steps, delta);
        assert!((low..=high).contains(&bound), "{rate} {noise} {steps} {delta}: {bound}");
    }
}

#[test]
fn wrong_numbers_are_refused() {
    for rate in [-0.1, 1.1, f64::NAN] {
        assert!(matches!(DpSgd::new(rate, 1.0, 1), Err(Error::SamplingRate(_))), "{rate}");
    }
    for noise in [-1.0, 1e300, f64::NAN] {
        assert!(matches!(DpSgd::new(0.1, noise, 1), Err(Error::Noise(_))), "{noise}");
    }
    for delta in [0.0, 1.0, -1.0, f64::NAN] {
        let training = DpSgd::new(0.1, 1.0, 1).unwrap();
        assert!(matches!(epsilon(&training, delta), Err(Error::Delta(_))), "{delta}");
        assert!(matches!(least_noise(0.1, 1, 1.0, delta), Err(Error::Delta(_))), "{delta}");
    }
    for target in [0.0, 1e4, f64::NAN] {
        assert!(matches!(least_noise(0.1, 1, target, 1e-5), Err(Error::Epsilon(_))), "{target}");
    }
}

/// These numbers are part of what others verify.
#[test]
fn the_bits_are_the_same_on_every_machine() {
    let training = DpSgd::new(0.01, 1.0, 1000).unwrap();
    let bound = epsilon(&training, 1e-5).unwrap();
    assert_eq!(
        (bound.epsilon.to_bits(), bound.accountant),
        (4_610_912_468_433_546_217, Accountant::Pld)
    );
}
