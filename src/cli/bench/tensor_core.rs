//! `neuroshard bench tensor-core`: checks random matmuls bitwise against the tensor-core model.

use std::time::{Duration, Instant};

use neuroshard_kernels::ops::Precision;
use neuroshard_train::bench::ExactSums;
use neuroshard_train::bench::tensor_core::compare;
use neuroshard_train::train::{Numerics, Profile};

use super::{Settings, open_reference};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, device};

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
}

/// Runs the command. It fails at the end if any output differed.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let config = args.settings.load()?;
    let numerics = Numerics { profile: Profile::Tc, ..config.numerics.clone() };
    let Precision::Tc(core) = numerics.precision() else {
        return Err("the tc profile has no tensor core".into());
    };
    let kernels = device::open(&config.device)?;
    let model = open_reference(&config.device)?;
    out.line(format_args!(
        "matmuls of {} against the {core:?} model on {}",
        kernels.describe(),
        model.describe()
    ))?;
    let end = (args.seconds > 0).then(|| Instant::now() + Duration::from_secs(args.seconds));
    let mut progress = |_: u64| end.is_none_or(|end| Instant::now() < end);
    let of_device = (kernels.as_ref(), core);
    let of_model = (model.as_ref(), core);
    let results = compare(of_device, of_model, args.outputs, &mut progress)?;
    let mut outputs = 0;
    let mut different = 0;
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
    if outputs < args.outputs {
        out.line(format_args!("NOT ALL: {} were requested, but time ran out", args.outputs))?;
    }
    let exact_sums = ExactSums::measure(kernels.as_ref(), core)?;
    out.line(format_args!("{exact_sums}"))?;
    Ok(if different == 0 && exact_sums.has_passed() {
        CommandStatus::Done
    } else {
        CommandStatus::Failed
    })
}
