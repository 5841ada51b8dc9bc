//! `neuroshard bench tensor-core`: compares random products with the model, bit by bit.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

use crate::backend;
use crate::backend::DeviceKind;
use crate::backend::tuning::GemmProvider;
use crate::backend::tuning::Launches;
use crate::bench::tensor_core::compare;
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, device};
use crate::config::RunConfig;
use crate::ops::Kernels;
use crate::ops::Precision;
use crate::train::Numerics;
use crate::train::Profile;

/// Arguments of `bench tensor-core`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// A run file. Only [device] and numerics.tensor_core are used.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Overrides a value of the run file, such as device.kind=cuda or numerics.tensor_core=ampere.
    /// Can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// The least number of outputs to compare.
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    outputs: u64,
    /// Ends after this many seconds, even if fewer outputs were compared; 0: no limit.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    seconds: u64,
    /// What computes the products of a GPU: ours, cublaslt (where its bits are right) or auto (the
    /// faster one). Default: the value in device.tuning.
    #[arg(long, value_name = "NAME", value_parser = products)]
    product: Option<GemmProvider>,
}

/// Parses a word as in a tuning file.
fn products(word: &str) -> Result<GemmProvider, String> {
    match word {
        "ours" => Ok(GemmProvider::Ours),
        "cublaslt" => Ok(GemmProvider::Cublaslt),
        "auto" => Ok(GemmProvider::Auto),
        _ => Err("ours, cublaslt or auto".into()),
    }
}

/// Opens the device, with the chosen kind of products.
fn opened(args: &Args, config: &backend::Config) -> Result<Arc<dyn Kernels>, Failure> {
    let Some(product) = args.product else { return device::open(config) };
    let Some(kernels_of) = backend::open_tunable(config)? else {
        return Err("--product is only for GPUs: use --set device.kind=cuda".into());
    };
    let launch =
        backend::load_tuning(config)?.map_or_else(Launches::default, |tuning| tuning.launch);
    Ok(kernels_of(Launches { product, ..launch }))
}

/// Runs the command. It fails at the end if any output differed.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let mut config = RunConfig::load(args.config.as_deref(), &args.overrides)?;
    config.device = config.device.resolve(1);
    let numerics = Numerics { profile: Profile::Tc, ..config.numerics.clone() };
    let Precision::Tc(core) = numerics.precision() else {
        return Err("the tc profile has no tensor core".into());
    };
    let kernels = opened(args, &config.device)?;
    // The model runs on the CPU. A CPU as device is compared with its canonical level.
    let level = if config.device.kind == DeviceKind::Cpu { "portable" } else { "auto" };
    let model = device::open(&backend::Config { level: level.into(), ..backend::Config::cpu() })?;
    out.line(format_args!(
        "products of {} against the {core:?} model on {}",
        kernels.describe(),
        model.describe()
    ))?;
    let end = (args.seconds > 0).then(|| Instant::now() + Duration::from_secs(args.seconds));
    let mut progress = |_: u64| end.is_none_or(|end| Instant::now() < end);
    let (of_device, of_model) = ((kernels.as_ref(), core), (model.as_ref(), core));
    let results = compare(of_device, of_model, args.outputs, &mut progress)?;
    let (mut outputs, mut different) = (0, 0);
    for result in &results {
        outputs += result.outputs;
        different += result.different;
        let class = format!("{:?}", result.class);
        out.line(format_args!(
            "  {class:10} {:>12} outputs, {} different",
            result.outputs, result.different
        ))?;
        if let Some(first) = &result.first {
            out.line(format_args!("    first: {first}"))?;
        }
    }
    out.line(format_args!("{outputs} outputs, {different} of them different"))?;
    for decision in kernels.decisions() {
        out.line(format_args!("  {decision}"))?;
    }
    if outputs < args.outputs {
        out.line(format_args!("NOT ALL: {} were requested, but the time was over", args.outputs))?;
    }
    Ok(if different == 0 { CommandStatus::Done } else { CommandStatus::Failed })
}
