//! Suggests settings under which a job fits in memory. Every suggestion has been checked.

use std::fmt;

use neuroshard_base::diagnostic::{Diagnose, Diagnostic, Section};
use neuroshard_base::units::format_bytes;
use neuroshard_kernels::ops::Precision;

use super::budget::MemoryBudget;
use super::config::Zero;
use super::forecast::{Forecast, MachineSpeeds};
use super::memory::{JobShape, RankMemory};
use super::placement::{Placement, PlacementInput};
use crate::model::ActivationMode;

/// The error for a job that does not fit its ranks.
#[derive(Clone, Debug, PartialEq)]
pub struct DoesNotFit {
    /// The fastest split, with what each stage needs and has.
    pub table: Box<Placement>,
    /// Changes that make it fit. Each one alone is enough. The fastest come first.
    pub remedies: Vec<Remedy>,
    /// Memory per rank, in bytes, with which the job fits without changes, if every rank has it.
    /// Of a rank with a GPU, this is the memory of the GPU.
    pub needed_bytes: u64,
}

/// Changes with which a job fits.
#[derive(Clone, Debug, PartialEq)]
pub struct Remedy {
    /// Each is a setting with its value, or a number of ranks.
    pub changes: Vec<String>,
    /// The predicted seconds of a step on a typical machine. Only the ratios are meaningful.
    pub step_s: f64,
}

impl std::error::Error for DoesNotFit {}

impl Diagnose for DoesNotFit {
    fn diagnose(&self) -> Diagnostic {
        Diagnostic::new(self).see(Section::Memory)
    }
}

impl fmt::Display for DoesNotFit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "the run does not fit in the memory of its ranks")?;
        write!(f, "{}", self.table)?;
        for (nth, remedy) in self.remedies.iter().enumerate() {
            let changes = remedy.changes.join(", ");
            let percent = 100.0 * (remedy.step_s / self.remedies[0].step_s - 1.0);
            if nth == 0 {
                writeln!(f, "it would fit with {changes}")?;
            } else {
                writeln!(
                    f,
                    "or with {changes} (steps predicted {percent:.0}% longer than the first)"
                )?;
            }
        }
        if self.remedies.is_empty() {
            writeln!(f, "no choice of stages, zero, recompute and micro-batch fits these ranks")?;
        }
        write!(f, "without changes, every rank needs {}", format_bytes(self.needed_bytes))?;
        if self.table.has_gpus() {
            write!(f, " on its GPU")?;
            if let Some(host @ 1..) = self.table.memory.iter().map(RankMemory::on_host).max() {
                write!(f, " and {} on its host", format_bytes(host))?;
            }
        }
        Ok(())
    }
}

/// Explains why `input` does not fit, and what would help.
pub(super) fn explain(input: &PlacementInput) -> DoesNotFit {
    let table = input.unbounded().unwrap_or(Placement {
        weight_cache: Vec::new(),
        stages: Vec::new(),
        dp_size: input.dp_size(),
        memory: Vec::new(),
        available: Vec::new(),
        save_mode: input.save_mode(),
    });
    let mut remedies = fastest(input, 1);
    // If no change is enough for these ranks, try more ranks with the smallest memory of these.
    let mut more = 2;
    while remedies.is_empty() && more * input.budgets.len() <= MOST_RANKS {
        remedies = fastest(input, more);
        more *= 2;
    }
    DoesNotFit { table: Box::new(table), remedies, needed_bytes: needed(input) }
}

/// The fastest changes that make `input` fit on `times` as many ranks.
fn fastest(input: &PlacementInput, times: usize) -> Vec<Remedy> {
    let mut all = Vec::new();
    for candidate in candidates(input, times) {
        let Some(placement) = candidate.fitting() else { continue };
        let machine = if placement.has_gpus() { MachineSpeeds::GPU_CLUSTER } else { CPU_CLUSTER };
        let step_s = Forecast::new(&candidate, &placement, &machine).step_s;
        all.push(Remedy { changes: changes(input, &candidate), step_s });
    }
    let has_simpler_equal = |remedy: &Remedy| {
        let mut simpler = all.iter().filter(|other| other.changes.len() < remedy.changes.len());
        simpler.any(|other| other.step_s <= remedy.step_s * (1.0 + NEGLIGIBLE_GAIN))
    };
    let mut kept: Vec<_> = all.iter().filter(|it| !has_simpler_equal(it)).cloned().collect();
    kept.sort_by(|a, b| a.step_s.total_cmp(&b.step_s));
    kept.truncate(MOST_REMEDIES);
    kept
}

/// Every combination of stages, zero, recompute and micro-batch, with the smallest changes first.
fn candidates(input: &PlacementInput, times: usize) -> Vec<PlacementInput> {
    let mut budgets = input.budgets.clone();
    let least = MemoryBudget::smallest(&budgets);
    budgets.resize(budgets.len() * times, least);
    let job = &input.job;
    let micro = job.micro_batch_sequences;
    let micro_batch_sizes = std::iter::successors(Some(micro), |&m| {
        (1..m).rev().find(|smaller| micro.is_multiple_of(*smaller))
    });
    let micro_batch_sizes: Vec<usize> = micro_batch_sizes.collect();
    let recompute = [job.activation_mode, ActivationMode::Recomputed];
    let recompute = if job.activation_mode == ActivationMode::Stored {
        &recompute[..]
    } else {
        &recompute[..1]
    };
    let mut all = Vec::new();
    for stages in (1..=budgets.len()).filter(|n| budgets.len().is_multiple_of(*n)) {
        for &zero in Zero::ALL.iter().filter(|&&zero| zero >= job.zero) {
            for &activation_mode in recompute {
                // The largest micro-batch that fits is the fastest. If it fits, smaller ones fit
                // too.
                let of = |&micro_batch_sequences: &usize| {
                    let job =
                        JobShape { zero, activation_mode, micro_batch_sequences, ..job.clone() };
                    PlacementInput::new(job, stages, budgets.clone()).ok()
                };
                let inputs: Vec<_> = micro_batch_sizes.iter().filter_map(of).collect();
                let fitting = inputs.iter().position(|input| input.fitting().is_some());
                all.extend(fitting.and_then(|nth| inputs.into_iter().nth(nth)));
            }
        }
    }
    all
}

/// The settings that differ in `to`, as text.
fn changes(from: &PlacementInput, to: &PlacementInput) -> Vec<String> {
    let mut all = Vec::new();
    if to.budgets.len() != from.budgets.len() {
        all.push(format!("{} ranks", to.budgets.len()));
    }
    if to.stages != from.stages {
        all.push(format!("parallel.stages = {}", to.stages));
    }
    if to.job.zero != from.job.zero {
        all.push(format!("parallel.zero = {}", u8::from(to.job.zero)));
    }
    if to.job.activation_mode != from.job.activation_mode {
        all.push("model.recompute = true".to_owned());
    }
    let micro = to.job.micro_batch_sequences;
    if micro != from.job.micro_batch_sequences {
        // In the `bf16` profile it affects results.
        let when = match to.job.precision {
            Precision::Bf16 => " (not for a run that has begun)",
            _ => "",
        };
        all.push(format!("train.micro_batch_sequences = {micro}{when}"));
    }
    all
}

/// The smallest memory per rank with which `input` fits, not counting the hosts of GPUs.
fn needed(input: &PlacementInput) -> u64 {
    let fits = |bytes: u64| {
        let with_bytes = |budget: &MemoryBudget| MemoryBudget {
            bytes,
            host_bytes: budget.host_bytes.map(|_| u64::MAX),
        };
        let budgets = input.budgets.iter().map(with_bytes).collect();
        PlacementInput { budgets, ..input.clone() }.fitting().is_some()
    };
    let mut too_little = 0;
    let mut enough = u64::MAX;
    // Exact to one MiB.
    while enough - too_little > 1 << 20 {
        let half = u64::midpoint(too_little, enough);
        if fits(half) { enough = half } else { too_little = half }
    }
    enough
}

/// Maximum number of ranks to suggest.
const MOST_RANKS: usize = 4096;
/// Maximum number of suggestions.
const MOST_REMEDIES: usize = 4;
/// A relative gain in speed that is not worth changing another setting.
const NEGLIGIBLE_GAIN: f64 = 0.03;
/// One rank per socket, and 100 Gbit/s per host.
const CPU_CLUSTER: MachineSpeeds = MachineSpeeds {
    flops_per_s: 1e12,
    memory_bytes_per_s: 1e11,
    network_bytes_per_s: 5e9,
    host_bytes_per_s: 5e10,
    host_ranks: 2,
    ..MachineSpeeds::GPU_CLUSTER
};
