//! Compares variants of the kernels, which differ in their launch parameters.

use std::sync::Arc;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_kernels::cases::Case;
use neuroshard_kernels::ops::Kernels;

use super::{Effort, Estimate, StepTimes, Timing, Workload, alternate};
use crate::Error;

/// Kernels with some launch parameters.
#[derive(Clone, Debug)]
pub struct Variant {
    /// What sets it apart, such as `matmul_tasks = 2`.
    pub name: String,
    pub kernels: Arc<dyn Kernels>,
}

/// Lets `variants` take turns on `workload`, and returns the time of each divided by that of the
/// first. That is the time of the operation `op`, or else of whole steps.
///
/// # Errors
/// If a variant changes the workload's result.
pub fn time_variants(
    workload: &mut dyn Workload,
    variants: &[Variant],
    op: Option<&str>,
    effort: Effort,
) -> Result<Vec<Estimate>, Diagnostic> {
    let timing = if op.is_some() { Timing::Calls } else { Timing::Step };
    let seconds = |step: StepTimes| {
        let Some(op) = op else { return step.seconds };
        step.calls.iter().filter(|(kind, _)| kind.op == op).map(|(_, (_, seconds))| seconds).sum()
    };
    let mut first_result = None;
    let samples = alternate(variants.len(), effort, |i| {
        let step = workload.step(&variants[i].kernels, timing)?;
        if workload.result() != *first_result.get_or_insert(workload.result()) {
            return Err(changes_bits(&variants[i], &workload.describe()));
        }
        Ok(seconds(step))
    })?;
    let times = Vec::from_iter(samples.into_iter().map(Estimate::from_samples));
    Ok(times.iter().map(|time| time.ratio_to(times[0])).collect())
}

/// The fastest of the variants whose gain exceeds the noise, given their [`time_variants`].
pub fn fastest_variant(ratios: &[Estimate]) -> Option<usize> {
    let gains = (0..ratios.len()).filter(|&i| ratios[i].is_below(1.0));
    gains.min_by(|&a, &b| ratios[a].value.total_cmp(&ratios[b].value))
}

/// Checks that all `variants` compute the same bits for `case`.
pub fn check_variants(case: &Case, variants: &[Variant]) -> Result<(), Diagnostic> {
    let mut first_hash = None;
    for variant in variants {
        let kernels = variant.kernels.as_ref();
        let run = || {
            let mut prepared = case.prepare(kernels)?;
            prepared.run(kernels)?;
            prepared.hash(kernels)
        };
        let hash = run().map_err(Error::from)?;
        if hash != *first_hash.get_or_insert(hash) {
            return Err(changes_bits(variant, &format!("{case:?}")));
        }
    }
    Ok(())
}

fn changes_bits(variant: &Variant, what: &str) -> Diagnostic {
    Diagnostic::new(format!("{} changes the result of {what}", variant.name))
        .with_remedy("this is a bug in the kernel: a launch parameter may change only the speed")
}
