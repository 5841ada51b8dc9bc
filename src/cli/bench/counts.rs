//! `neuroshard bench` on the stand-in driver, which counts work instead of measuring time.
//!
//! docs/internals/gpu-status.md, "Bounds from counted work", has the method.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use neuroshard_kernels::cases::{Bound, Case};
use neuroshard_kernels::ops::{Kernels, Precision};
use neuroshard_run::job::COUNTS_VARIABLE;
use serde::{Deserialize, Serialize};

use super::JsonLines;
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};

/// A line that `tests/emulator/sass/cost.cc` writes.
#[derive(Deserialize)]
struct LaunchCounts {
    instructions: u64,
    bank_conflicts: u64,
    cache_lines: u64,
    per_cycle: PeakRates,
    /// For each unit, its busy cycles summed over the multiprocessors.
    cycles: BTreeMap<String, f64>,
}

/// What one multiprocessor can do in a cycle.
#[derive(Deserialize)]
struct PeakRates {
    copy_bytes: f64,
    tensor_flops: f64,
    fma_flops: f64,
}

/// The work of all launches of a case.
#[derive(Serialize)]
struct CountedRow {
    case: String,
    instructions: u64,
    bank_conflicts: u64,
    cache_lines: u64,
    /// Of each launch.
    busiest_units: Vec<String>,
    /// The highest possible speed, in percent of copy bandwidth or of peak FLOP/s.
    bound_pct: f64,
}

/// Runs each case once, and prints what the stand-in has counted in the file at `path`.
pub fn run(
    kernels: &dyn Kernels,
    cases: &[Case],
    path: &Path,
    json: &mut JsonLines,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let device = kernels.describe();
    if !device.contains("stand-in") {
        let remedy = "unset it, or set LD_LIBRARY_PATH=target/emulator/standin";
        return Err(
            format!("{COUNTS_VARIABLE} needs the stand-in driver, not {device}; {remedy}").into()
        );
    }
    out.line(format_args!("device      {device}"))?;
    out.line(HEAD)?;
    for case in cases {
        // A copy launches no kernel.
        let Some(row) = CountedRow::new(case, &count(kernels, case, path)?) else { continue };
        out.line(format_args!(
            "| {:44} | {:12} | {:14} | {:11} | {:7.1} | {} |",
            row.case,
            row.instructions,
            row.bank_conflicts,
            row.cache_lines,
            row.bound_pct,
            row.busiest_units.join(", ")
        ))?;
        json.append(&row)?;
    }
    Ok(CommandStatus::Done)
}

fn count(kernels: &dyn Kernels, case: &Case, path: &Path) -> Result<Vec<LaunchCounts>, Failure> {
    let read = || fs::read_to_string(path).unwrap_or_default();
    let mut prepared = case.prepare(kernels)?;
    kernels.synchronize()?;
    let earlier = read().lines().count();
    prepared.run(kernels)?;
    kernels.synchronize()?;
    Ok(read().lines().skip(earlier).map(serde_json::from_str).collect::<Result<_, _>>()?)
}

impl CountedRow {
    fn new(case: &Case, launches: &[LaunchCounts]) -> Option<Self> {
        let peak = &launches.first()?.per_cycle;
        let ideal_cycles = match case.bound {
            Bound::Copy => case.bytes() as f64 / peak.copy_bytes,
            Bound::Matmul(Precision::Bf16 | Precision::Grid) => {
                case.flops as f64 / peak.tensor_flops
            }
            Bound::Matmul(_) => case.flops as f64 / peak.fma_flops,
        };
        let mut busiest_units = Vec::new();
        let mut cycles = 0.0;
        for launch in launches {
            let (unit, busy) = launch.cycles.iter().max_by(|a, b| a.1.total_cmp(b.1))?;
            busiest_units.push(unit.clone());
            cycles += busy;
        }
        Some(Self {
            case: format!("{case:?}"),
            instructions: launches.iter().map(|launch| launch.instructions).sum(),
            bank_conflicts: launches.iter().map(|launch| launch.bank_conflicts).sum(),
            cache_lines: launches.iter().map(|launch| launch.cache_lines).sum(),
            busiest_units,
            bound_pct: 100.0 * ideal_cycles / cycles,
        })
    }
}

const HEAD: &str = "\
counts      of whole warps, in the machine code; nothing is timed
bound       a prediction: the busiest unit allows this share of copy bandwidth or peak FLOP/s

| case                                         | instructions | bank conflicts | cache lines \
| bound % | busiest unit of each launch |
|---|--:|--:|--:|--:|---|";
