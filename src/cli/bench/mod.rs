//! `neuroshard bench`: benchmarks the kernels and checks that they are bitwise deterministic.

mod counts;
mod equal;
mod kernels;
mod sweep;

use std::sync::Arc;

use neuroshard_kernels::backend;
use neuroshard_kernels::ops::{Kernels, Precision};
use neuroshard_train::bench::Selection;
use neuroshard_train::model;

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::config::RunConfig;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Benchmark every kernel against the measured roofline of the device.
    ///
    /// Without a GPU, on the stand-in driver with STANDIN_COUNTS set, it reports instructions, bank
    /// conflicts and cache lines instead of times: see docs/how-to/write-a-kernel.md.
    Kernels(kernels::Args),
    /// Check that kernels are bitwise deterministic and match the CPU, on ragged shapes.
    ///
    /// The matmuls and attention of bf16 need only be close to those of f32.
    Equal(equal::Args),
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Kernels(args) => kernels::run(args, out),
        Command::Equal(args) => equal::run(args, out),
    }
}

/// The flags that select the device.
#[derive(Clone, Debug, clap::Args)]
struct Settings {
    /// Override a setting, such as device.kind=cuda. Can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
}

impl Settings {
    fn load(&self) -> Result<RunConfig, Failure> {
        let mut config = RunConfig::load(None, &self.overrides)?;
        config.device = config.device.resolve();
        // These commands are the way to examine a GPU that fails its self-test.
        config.device.self_test.get_or_insert(false);
        Ok(config)
    }
}

/// Opens the reference kernels: portable ones for a CPU, otherwise the fastest CPU kernels.
fn open_reference(config: &backend::Config) -> Result<Arc<dyn Kernels>, Failure> {
    let level = if config.kind == backend::DeviceKind::Cpu { "portable" } else { "auto" };
    Ok(backend::select(&backend::Config { level: level.into(), ..backend::Config::cpu() })?)
}

/// The flags that select the cases.
#[derive(Clone, Debug, clap::Args)]
struct Common {
    #[command(flatten)]
    settings: Settings,
    /// Operations, such as rmsnorm,matmul. Default: all.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    op: Vec<String>,
    /// Numerics profiles: grid, bf16 (on a GPU), f32 (on a CPU). Default: both of the device. Where
    /// they have the same kernels, only the first is used.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    dtype: Vec<String>,
}

impl Common {
    /// The chosen profiles, which the device of `config` must have.
    fn precisions(&self, config: &RunConfig) -> Result<Vec<Precision>, Failure> {
        let (device, available) = match config.device.kind {
            backend::DeviceKind::Cuda => ("a GPU", [Precision::Bf16, Precision::Grid]),
            _ => ("a CPU", [Precision::F32, Precision::Grid]),
        };
        if self.dtype.is_empty() {
            return Ok(available.into());
        }
        let precision = |name: &String| {
            let [own, grid] = available.map(Precision::name);
            let error =
                || format!("--dtype: {device} has no profile `{name}`; use {own} or {grid}");
            available.into_iter().find(|it| it.name() == name).ok_or_else(|| error().into())
        };
        self.dtype.iter().map(precision).collect()
    }
}

/// The models with these names, or the model of the settings.
fn models(names: &[String], config: &RunConfig) -> Result<Vec<(String, model::Dims)>, Failure> {
    let dims = |config: &model::Config| config.dims().map_err(Failure::from);
    if names.is_empty() {
        let name = config.model.preset.clone().unwrap_or_else(|| "nano".into());
        return Ok(vec![(name, dims(&config.model)?)]);
    }
    let named = |name: &String| {
        let config = model::Config { preset: Some(name.clone()), ..model::Config::default() };
        Ok((name.clone(), dims(&config)?))
    };
    names.iter().map(named).collect()
}

/// Parses shapes such as `8192x768`.
fn shapes(texts: &[String]) -> Result<Vec<Vec<usize>>, Failure> {
    let shape = |text: &String| {
        let extents = text.split('x').map(str::parse).collect::<Result<Vec<usize>, _>>();
        let fits = |extents: &Vec<usize>| {
            extents.iter().try_fold(1usize, |all, &n| all.checked_mul(n).filter(|_| n > 0))
        };
        match extents {
            Ok(extents) if fits(&extents).is_some_and(|all| all <= MAX_ELEMENTS) => Ok(extents),
            _ => Err(Failure::from(format!(
                "--shape: `{text}` is not a shape; write extents such as 8192x768"
            ))),
        }
    };
    texts.iter().map(shape).collect()
}

/// Larger shapes must be typos.
const MAX_ELEMENTS: usize = 1 << 50;
