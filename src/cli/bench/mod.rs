//! `neuroshard bench`: benchmarks the kernels and checks that they are bitwise deterministic.

mod counts;
mod equal;
mod kernels;
mod sweep;

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use neuroshard_kernels::backend;
use neuroshard_kernels::cases::ModelShapes;
use neuroshard_kernels::ops::{Kernels, Precision};
use neuroshard_train::bench::model_shapes;
use neuroshard_train::model;
use serde::Serialize;

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::config::RunConfig;

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Operations, such as rmsnorm,matmul. Default: all.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    op: Vec<String>,
    /// Use the shapes of these presets. Default: nano, or the model of --set.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    model: Vec<String>,
    /// Use these shapes instead, such as 8192x768 (N x C), 1024x768x2048 (matmul: N x I x O) or
    /// 4x1024x12x4x64 (attention: B x T x H x K x D). Each operation takes those that match it.
    #[arg(long, value_name = "SHAPES", value_delimiter = ',')]
    shape: Vec<String>,
    /// Instead of timing them, check that the kernels give the same bits in RUNS runs, and the same
    /// as the CPU's, on ragged shapes. Default: 10 runs.
    ///
    /// The matmuls and attention of bf16 need only be close to those of f32.
    #[arg(long, value_name = "RUNS", num_args = 0..=1, default_missing_value = "10")]
    #[arg(conflicts_with_all = ["model", "quick", "sweep"])]
    check: Option<u64>,
    /// Override a setting, such as device.kind=cuda. Can be repeated.
    ///
    /// numerics.profile selects one of the device's two profiles. train.seq_len (default: 1024)
    /// and train.batch_sequences give the size of a call, which is otherwise 2048 tokens on a CPU
    /// and 16384 on a GPU.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Print one line of JSON per case instead of the table, or also write those lines to FILE.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = STANDARD_OUTPUT)]
    json: Option<PathBuf>,
    /// Call each case only twice, as a smoke test. The timings are meaningless.
    #[arg(long, help_heading = "Advanced")]
    quick: bool,
    /// Autotune the launch parameters first, and write them to FILE, for device.tuning. Default:
    /// tuning.toml.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "tuning.toml")]
    #[arg(help_heading = "Advanced")]
    sweep: Option<PathBuf>,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard bench --op rmsnorm,matmul
  neuroshard bench --check 3 --op rope
Times are compared with the device's measured copy bandwidth or peak FLOP/s. On the stand-in driver
with STANDIN_COUNTS set, work is counted instead: see docs/internals/write-a-kernel.md.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let mut config = RunConfig::load(None, &args.overrides)?;
    config.device = config.device.resolve();
    // This command is the way to examine a GPU that fails its self-test.
    config.device.self_test.get_or_insert(false);
    let mut quiet = Stdout::quiet();
    let (mut json, out) = match &args.json {
        None => (JsonLines(Box::new(io::sink())), out),
        Some(path) if path.as_os_str() == STANDARD_OUTPUT => {
            (JsonLines(Box::new(io::stdout())), &mut quiet)
        }
        Some(path) => {
            let file = File::create(path).map_err(|e| Failure::from(e).at(path.display()))?;
            (JsonLines(Box::new(file)), out)
        }
    };
    match args.check {
        Some(runs) => equal::run(args, &config, runs, &mut json, out),
        None => kernels::run(args, &config, &mut json, out),
    }
}

/// Where `--json` writes.
struct JsonLines(Box<dyn Write>);

impl JsonLines {
    fn append(&mut self, row: &impl Serialize) -> Result<(), Failure> {
        let line = serde_json::to_string(row)? + "\n";
        Ok(self.0.write_all(line.as_bytes())?)
    }
}

/// Opens the reference kernels: portable ones for a CPU, otherwise the fastest CPU kernels.
fn open_reference(config: &backend::Config) -> Result<Arc<dyn Kernels>, Failure> {
    let level = if config.kind == backend::DeviceKind::Cpu { "portable" } else { "auto" };
    Ok(backend::select(&backend::Config { level: level.into(), ..backend::Config::cpu() })?)
}

/// Both profiles of the device, or the one that the settings name.
fn precisions(config: &RunConfig) -> Result<Vec<Precision>, Failure> {
    let (device, available) = match config.device.kind {
        backend::DeviceKind::Cuda => ("a GPU", [Precision::Bf16, Precision::Grid]),
        _ => ("a CPU", [Precision::F32, Precision::Grid]),
    };
    if !config.given.contains("numerics.profile") {
        return Ok(available.into());
    }
    let chosen = config.numerics.precision();
    if available.contains(&chosen) {
        return Ok(vec![chosen]);
    }
    let name = chosen.name();
    let [own, grid] = available.map(Precision::name);
    Err(format!("numerics.profile: {device} has no profile `{name}`; use {own} or {grid}").into())
}

/// The models with these names, or the model of the settings.
fn models(names: &[String], config: &RunConfig) -> Result<Vec<ModelShapes>, Failure> {
    let dims = |config: &model::Config| config.dims().map_err(Failure::from);
    if names.is_empty() {
        let name = config.model.preset.clone().unwrap_or_else(|| "nano".into());
        return Ok(vec![model_shapes(&name, &dims(&config.model)?)]);
    }
    let named = |name: &String| {
        let config = model::Config { preset: Some(name.clone()), ..model::Config::default() };
        Ok(model_shapes(name, &dims(&config)?))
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

/// The file name that stands for standard output.
const STANDARD_OUTPUT: &str = "-";

/// Larger shapes must be typos.
const MAX_ELEMENTS: usize = 1 << 50;
