//! `neuroshard bench --sweep`: autotunes launch parameters and writes a tuning file.

use std::path::Path;

use neuroshard_kernels::backend;
use neuroshard_kernels::backend::tuning::{LAUNCH_PARAMS, Launches, Tuning};
use neuroshard_kernels::cases::Case;
use neuroshard_train::bench::Effort;
use neuroshard_train::bench::sweep::sweep;

use crate::cli::Failure;
use crate::cli::output::Stdout;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SweepOutcome {
    Written,
    /// The device has no launch parameters.
    Nothing,
}

/// Tries every value of every parameter for the operations in `cases`, and writes `table`.
pub fn run(
    device: &backend::Config,
    cases: &[Case],
    effort: &Effort,
    table: &Path,
    out: &mut Stdout,
) -> Result<SweepOutcome, Failure> {
    let Some(kernels_of) = backend::open_tunable(device)? else {
        out.line("sweep       nothing to tune: a CPU has no launch parameters")?;
        return Ok(SweepOutcome::Nothing);
    };
    let mut launch = match backend::load_tuning(device)? {
        Some(tuning) => tuning.launch,
        None => Launches::default(),
    };
    for param in LAUNCH_PARAMS {
        let own: Vec<&Case> = cases.iter().filter(|case| case.op == param.op).collect();
        let Some(default) = launch.get(param.key).filter(|_| !own.is_empty()) else { continue };
        let kernels_of = |value| kernels_of(launch.with_value(param.key, value));
        let choice = sweep(&own, param.values, default, &kernels_of, effort)?;
        let times: Vec<_> =
            choice.times.iter().map(|(value, time)| format!("{value}: {time:.3}")).collect();
        out.line(format_args!(
            "sweep       {} = {} ({})",
            param.key,
            choice.value,
            times.join(", ")
        ))?;
        launch = launch.with_value(param.key, choice.value);
    }
    let device = kernels_of(launch).describe();
    let tuning = Tuning { device, version: env!("CARGO_PKG_VERSION").into(), launch };
    std::fs::write(table, tuning.to_toml()?).map_err(|e| Failure::from(e).at(table.display()))?;
    out.line(format_args!("sweep       {}: {}", table.display(), tuning.hash()))?;
    Ok(SweepOutcome::Written)
}
