//! Autotunes a launch parameter, and checks that all its values give bitwise identical results.

use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_kernels::cases::Case;
use neuroshard_kernels::ops::{Kernels, OpError};

use super::{Ceilings, Effort, measure};

/// The result for one parameter.
#[derive(Clone, Debug, PartialEq)]
pub struct SweepResult {
    /// The value to use: the fastest, or `default` if that is almost as fast.
    pub value: usize,
    /// For every value, its time relative to that of `default` (geometric mean over the cases).
    pub times: Vec<(usize, f64)>,
}

/// Why a sweep failed.
#[derive(Debug, thiserror::Error)]
pub enum SweepError {
    /// A value changed the result, which is a kernel bug.
    #[error("{case}: the results with {value} and {default} differ; this is a bug in the kernel")]
    Unequal {
        case: String,
        value: usize,
        /// The value it was compared with.
        default: usize,
    },
    #[error(transparent)]
    Op(#[from] OpError),
}

impl Diagnose for SweepError {}

/// Measures `values` of a parameter on `cases`. `kernels_of` creates the kernels with a value.
pub fn sweep(
    cases: &[&Case],
    values: &[usize],
    default: usize,
    kernels_of: &dyn Fn(usize) -> Arc<dyn Kernels>,
    effort: &Effort,
) -> Result<SweepResult, SweepError> {
    let mut baseline = Vec::new();
    let kernels = kernels_of(default);
    let mut ceilings = Ceilings::new(kernels.as_ref(), effort)?;
    for case in cases {
        baseline.push(once(kernels.as_ref(), case, &mut ceilings, effort)?);
    }
    let mut times = Vec::new();
    for &value in values {
        let kernels = kernels_of(value);
        let mut logs = 0.0;
        for (case, (bits, seconds)) in cases.iter().zip(&baseline) {
            let (here, took) = once(kernels.as_ref(), case, &mut ceilings, effort)?;
            if here != *bits {
                let case = format!("{case:?}");
                return Err(SweepError::Unequal { case, value, default });
            }
            logs += (took / seconds).ln();
        }
        times.push((value, (logs / cases.len().max(1) as f64).exp()));
    }
    let own = times.iter().find(|(value, _)| *value == default).map_or(1.0, |(_, time)| *time);
    let best = times.iter().copied().min_by(|a, b| a.1.total_cmp(&b.1)).unwrap_or((default, own));
    let value = if best.1 < own * WORTHWHILE { best.0 } else { default };
    Ok(SweepResult { value, times })
}

/// The hash of one run, and the median time.
fn once(
    kernels: &dyn Kernels,
    case: &Case,
    ceilings: &mut Ceilings,
    effort: &Effort,
) -> Result<(Hash, f64), OpError> {
    let mut prepared = case.prepare(kernels)?;
    prepared.run(kernels)?;
    let bits = prepared.hash(kernels)?;
    drop(prepared);
    Ok((bits, measure(kernels, case, ceilings, effort)?.quantile(0.5)))
}

/// Differences below 1% are noise.
const WORTHWHILE: f64 = 0.99;
