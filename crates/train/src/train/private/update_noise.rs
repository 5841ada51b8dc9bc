//! Noise on a member's updates, which protects its whole dataset (McMahan et al. 2018,
//! arXiv:1710.06963).
//!
//! In that paper a trusted server adds the noise once, to the mean. Here no party is trusted, so
//! each member adds all of it.

use super::PrivacySecret;
use crate::privacy;
use crate::privacy::DpSgd;

/// The Gaussian mechanism for pseudo-gradients. docs/ARITHMETIC.md, section 18, defines its bits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct UpdateNoise {
    /// The largest norm of a pseudo-gradient.
    pub clip: f64,
    /// Standard deviation of the noise of each element, in units of `clip`.
    pub noise: f64,
}

impl UpdateNoise {
    /// Scales down the pseudo-gradient `delta` (flat) of the round that ends with `step`, and adds
    /// noise to it.
    pub fn apply(&self, secret: &PrivacySecret, step: u64, delta: &mut [f32]) {
        // Two pseudo-gradients never share noise, so subtracting them does not cancel it.
        let key = blake3::derive_key(KEY_CONTEXT, &secret.0);
        let key = PrivacySecret(*blake3::keyed_hash(&key, bytemuck::cast_slice(delta)).as_bytes());
        let squares = delta.iter().fold(0.0, |sum, &x| sum + f64::from(x) * f64::from(x));
        let norm = (squares * (1.0 + MARGIN)).sqrt();
        if norm > self.clip {
            let factor = (self.clip / norm) as f32;
            delta.iter_mut().for_each(|x| *x *= factor);
        }
        key.add_noise(step, "update", self.noise * self.clip, 0..delta.len(), delta);
    }

    /// An upper bound on what the updates of `rounds` rounds reveal about which of any two texts
    /// the member has.
    ///
    /// # Errors
    /// If `delta` is no probability.
    pub fn epsilon(&self, rounds: u64, delta: f64) -> Result<f64, privacy::Error> {
        // The pseudo-gradients of two texts can be twice the bound apart.
        Ok(privacy::epsilon(&DpSgd::new(1.0, self.noise / 2.0, rounds)?, delta)?.epsilon)
    }

    /// The number of members at which the noise in their mean update is no larger than the clip
    /// norm.
    pub fn members_needed(&self, parameters: u64) -> f64 {
        (self.noise * self.noise * parameters as f64).ceil()
    }
}

/// Covers the roundings of the sum, of the factor, and of the scaled elements.
const MARGIN: f64 = 2e-5;
const KEY_CONTEXT: &str = "neuroshard 2026 noise on the updates of a private member";

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(noise: f64, secret: u8, element: f32) -> Vec<f32> {
        let mut delta = vec![element; 10_000];
        UpdateNoise { clip: 0.5, noise }.apply(&PrivacySecret([secret; 32]), 10, &mut delta);
        delta
    }

    fn dot(x: &[f32], y: &[f32]) -> f64 {
        x.iter().zip(y).map(|(&x, &y)| f64::from(x) * f64::from(y)).sum()
    }

    #[test]
    fn only_long_updates_are_scaled_down() {
        assert_eq!(applied(0.0, 1, 0.004), [0.004; 10_000]);
        for element in [0.005, 0.3, 1e30] {
            let clipped = applied(0.0, 1, element);
            assert!((0.4999..=0.5).contains(&dot(&clipped, &clipped).sqrt()), "{element}");
        }
    }

    #[test]
    fn each_update_and_secret_has_its_own_noise() {
        let first = applied(4.0, 1, 0.0);
        assert_eq!(first, applied(4.0, 1, 0.0));
        assert!((dot(&first, &first) / 1e4 - 4.0).abs() < 0.2);
        for other in [applied(4.0, 2, 0.0), applied(4.0, 1, 1e-30)] {
            assert!((dot(&first, &other) / 1e4).abs() < 0.2);
        }
    }

    /// Together these rounds are one Gaussian mechanism whose noise equals its sensitivity. Balle
    /// and Wang 2018, theorem 8, gives 4.37718 for it.
    #[test]
    fn epsilon_is_that_of_a_replaced_text() {
        let epsilon = UpdateNoise { clip: 3.0, noise: 20.0 }.epsilon(100, 1e-5).unwrap();
        assert!((4.3771..4.38).contains(&epsilon), "{epsilon}");
    }
}
