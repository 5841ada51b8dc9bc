//! The weights of a mixture as users write them, and as the whole numbers that the loader takes.

use std::path::PathBuf;

use neuroshard_base::diagnostic::Diagnostic;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

use crate::WeightedDir;
use crate::storage::split::greatest_common_divisor;

/// Whole numbers in the proportions of `weights`, to nine digits of the largest: 7 and 3 for 0.7
/// and 0.3. Weights that are all whole stay as they are, because they identify their mixture.
///
/// # Errors
/// If one is negative or no number, or would be rounded to 0.
pub fn whole_weights(weights: &[f64]) -> Result<Vec<u32>, Diagnostic> {
    const MAX: f64 = u32::MAX as f64;
    if let Some(weight) = weights.iter().find(|it| !it.is_finite() || **it < 0.0) {
        return Err(Diagnostic::new(format!("a weight must be above 0, and {weight} is not")));
    }
    if weights.iter().all(|it| it.fract() == 0.0 && *it <= MAX) {
        return Ok(weights.iter().map(|&it| it as u32).collect());
    }
    // Powers of ten keep decimal fractions exact.
    let mut scaled = weights.to_vec();
    let largest = |all: &[f64]| all.iter().copied().fold(0.0, f64::max);
    while largest(&scaled) * 10.0 <= MAX {
        scaled = scaled.iter().map(|it| it * 10.0).collect();
    }
    while largest(&scaled) > MAX {
        scaled = scaled.iter().map(|it| it / 10.0).collect();
    }
    let whole = Vec::from_iter(scaled.iter().map(|it| it.round() as u128));
    if let Some((weight, _)) = weights.iter().zip(&whole).find(|it| *it.0 > 0.0 && *it.1 == 0) {
        return Err(Diagnostic::new(format!(
            "the weight {weight:e} is too small beside the others"
        )));
    }
    let divisor = whole.iter().copied().fold(0, greatest_common_divisor);
    Ok(whole.iter().map(|it| (it / divisor) as u32).collect())
}

/// Reads `data.mixture`, whose weights may be fractions.
pub(super) fn read_mixture<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<WeightedDir>, D::Error> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields, expecting = "a table with dir and weight")]
    struct Entry {
        dir: PathBuf,
        weight: f64,
    }
    let entries = Vec::<Entry>::deserialize(deserializer)?;
    let weights = whole_weights(&Vec::from_iter(entries.iter().map(|it| it.weight)));
    let weighted = entries.into_iter().zip(weights.map_err(Error::custom)?);
    Ok(weighted.map(|(Entry { dir, .. }, weight)| WeightedDir { dir, weight }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fractions_become_the_least_whole_numbers_and_whole_numbers_stay() {
        for (given, whole) in [
            (&[0.7, 0.3][..], &[7, 3][..]),
            (&[70.0, 30.0], &[70, 30]),
            (&[1.5, 1.0], &[3, 2]),
            (&[0.67, 0.15, 0.045, 0.135], &[134, 30, 9, 27]),
            (&[1.0 / 3.0; 3], &[1, 1, 1]),
            (&[5e11, 2.5e10], &[20, 1]),
            (&[f64::MIN_POSITIVE], &[1]),
        ] {
            assert_eq!(whole_weights(given).unwrap(), whole);
        }
        for bad in [-1.0, f64::NAN, f64::INFINITY, 1e-12] {
            assert!(whole_weights(&[1.0, bad]).is_err(), "{bad}");
        }
    }
}
