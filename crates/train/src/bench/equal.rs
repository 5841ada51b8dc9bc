//! Checks that an operation is bitwise deterministic, across runs and across devices.

use super::Case;
use crate::crypto::Hash;
use crate::ops::{Kernels, OpError};

/// The result for one case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BitComparison {
    /// All runs were bitwise identical.
    Equal(Hash),
    /// Two runs on one device differed.
    Nondeterministic {
        /// The first run that differs, counted from 1.
        run: u64,
    },
    /// All runs were bitwise identical, but the other device differed.
    Differs,
}

/// Runs `case` several times on `kernels` with the same inputs, and once on `other`.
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
    let mut prepared = case.prepare(other)?;
    prepared.run(other)?;
    if prepared.hash(other)? == first {
        Ok(BitComparison::Equal(first))
    } else {
        Ok(BitComparison::Differs)
    }
}
