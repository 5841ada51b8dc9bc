//! `neuroshard bench tensor-core`: checks random matmuls bitwise against the tensor-core model.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde::de::value;

use super::{Settings, open_reference};
use crate::backend;
use crate::backend::tuning::{GemmProvider, Launches};
use crate::bench::tensor_core::compare;
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, device};
use crate::ops::{Kernels, Precision};
use crate::train::{Numerics, Profile};

/// Arguments of `bench tensor-core`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    settings: Settings,
    /// Compare at least this many outputs.
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    outputs: u64,
    /// Stop after this many seconds, even if fewer outputs were compared; 0: no limit.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    seconds: u64,
    /// GEMM implementation on a GPU: ours, cublaslt (where it is bitwise identical) or auto (the
    /// faster one). Default: the value in device.tuning.
    #[arg(long, value_name = "NAME", value_parser = parse_provider)]
    product: Option<GemmProvider>,
}

/// Parses the name as a tuning file does.
fn parse_provider(name: &str) -> Result<GemmProvider, value::Error> {
    GemmProvider::deserialize(value::StrDeserializer::new(name))
}

/// Opens the device with the chosen GEMM implementation.
fn open(args: &Args, config: &backend::Config) -> Result<Arc<dyn Kernels>, Failure> {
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
    let config = args.settings.load()?;
    let numerics = Numerics { profile: Profile::Tc, ..config.numerics.clone() };
    let Precision::Tc(core) = numerics.precision() else {
        return Err("the tc profile has no tensor core".into());
    };
    let kernels = open(args, &config.device)?;
    let model = open_reference(&config.device)?;
    out.line(format_args!(
        "matmuls of {} against the {core:?} model on {}",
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
        out.line(format_args!("NOT ALL: {} were requested, but time ran out", args.outputs))?;
    }
    Ok(if different == 0 { CommandStatus::Done } else { CommandStatus::Failed })
}
