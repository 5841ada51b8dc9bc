//! Checks that an operation is bitwise deterministic, across runs and across devices.
//!
//! The matmuls and attention of `bf16` depend on the tensor core. So they must repeat bit for bit,
//! but only be close to the same operation in f32.

use neuroshard_base::crypto::Hash;

use super::{Case, attention, matmul};
use crate::ops::attention::Extents;
use crate::ops::{Kernels, OpError, Profile};

/// The result for one case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BitComparison {
    /// All runs were bitwise identical, and the other device agreed.
    Equal(Hash),
    /// Two runs on one device differed.
    Nondeterministic {
        /// The first run that differs, counted from 1.
        run: u64,
    },
    /// All runs were bitwise identical, but the other device differed.
    Differs,
}

/// The kernels of `grid` that no shape selects: those of whole linear layers, of packed documents
/// and of decoding, with one new token and with several.
pub fn further_cases() -> Vec<Case> {
    let extents = Extents { sequences: 1, seq_len: 140, heads: 2, kv_heads: 1, head_dim: 64 };
    let steps = [0..136, 136..137, 137..140].map(|positions| [positions]);
    vec![
        matmul::linear_case([264, 264, 72], false),
        matmul::packed_case([1, 270, 149]),
        matmul::packed_case([19, 270, 149]),
        attention::documents_case(extents, Profile::Grid, &[5, 135]),
        attention::decode_case(extents, Profile::Grid, &steps),
    ]
}

/// Runs `case` several times on `kernels` with the same inputs, and once on the CPU `other`.
pub fn check(
    kernels: &dyn Kernels,
    other: Option<&dyn Kernels>,
    case: &Case,
    runs: u64,
) -> Result<BitComparison, OpError> {
    let mut prepared = case.prepare(kernels)?;
    prepared.run(kernels)?;
    let first = prepared.hash(kernels)?;
    for run in 2..=runs {
        prepared.reset(kernels)?;
        prepared.run(kernels)?;
        if prepared.hash(kernels)? != first {
            return Ok(BitComparison::Nondeterministic { run });
        }
    }
    let Some(other) = other else { return Ok(BitComparison::Equal(first)) };
    let agrees = match &case.reference {
        Some(reference) => {
            let mut exact = reference.prepare(other)?;
            exact.reset_like(other, case)?;
            exact.run(other)?;
            let wanted = exact.outputs(other)?;
            prepared.outputs(kernels)?.iter().zip(&wanted).all(|(got, want)| is_close(got, want))
        }
        None => {
            let mut same = case.prepare(other)?;
            same.run(other)?;
            same.hash(other)? == first
        }
    };
    Ok(if agrees { BitComparison::Equal(first) } else { BitComparison::Differs })
}

/// Whether no element of `got` is further from `want` than [`TOLERANCE`] allows, or NaN.
fn is_close(got: &[f32], want: &[f32]) -> bool {
    let largest = want.iter().fold(0.0f32, |largest, x| largest.max(x.abs()));
    got.iter().zip(want).all(|(got, want)| (got - want).abs() <= TOLERANCE * largest)
}

/// The allowed error, relative to the largest element of a tensor. A rounding to bf16 costs at most
/// 2^-8, and the longest path has four: the probabilities, the output of attention, the gradient
/// of the scores, and the result. The error of the f32 sums is far smaller.
const TOLERANCE: f32 = 4.0 / 256.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roundings_are_close_but_a_wrong_element_or_nan_is_not() {
        let want = [-2.0, 0.0, 1.0];
        assert!(is_close(&[-2.02, 0.02, 1.0], &want));
        assert!(!is_close(&[-2.0, 0.04, 1.0], &want));
        assert!(!is_close(&[-2.0, f32::NAN, 1.0], &want));
    }
}
