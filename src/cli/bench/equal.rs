//! `neuroshard bench equal`: checks that kernels are bitwise deterministic and match the CPU.

use neuroshard_train::bench::equal::{BitComparison, check};

use super::{Common, Selection, open_reference, shapes};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, device};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    common: Common,
    /// Number of runs of each operation at each shape.
    #[arg(long, value_name = "N", default_value_t = 10)]
    runs: u64,
    /// Use these shapes instead of the built-in ragged ones, in the format of `bench kernels`.
    #[arg(long, value_name = "SHAPES", value_delimiter = ',')]
    shape: Vec<String>,
}

/// Runs the command. It fails at the end if bits differed or an operation failed.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let config = args.common.settings.load()?;
    let mut selection = Selection::ragged(args.common.precisions(&config)?);
    selection.ops = args.common.op.clone();
    if !args.shape.is_empty() {
        selection.shapes = shapes(&args.shape)?;
    }
    let cases = selection.cases()?;
    let kernels = device::open(&config.device)?;
    let other = open_reference(&config.device)?;
    let name = kernels.describe();
    let than = other.describe();
    out.line(format_args!("{} runs of each case on {name}, and one on {than}", args.runs))?;
    let mut wrong = 0;
    for case in &cases {
        let verdict = check(kernels.as_ref(), Some(other.as_ref()), case, args.runs);
        let good = matches!(verdict, Ok(BitComparison::Equal(_)));
        wrong += usize::from(!good);
        match verdict {
            Ok(BitComparison::Equal(_)) => out.line(format_args!("equal       {case:?}"))?,
            Ok(BitComparison::Nondeterministic { run }) => {
                out.line(format_args!("VARIES      {case:?}: run {run} differs from the first"))?;
            }
            Ok(BitComparison::Differs) => {
                out.line(format_args!("DIFFERS     {case:?}: from {than}"))?;
            }
            Err(why) => out.line(format_args!("FAILED      {case:?}: {why}"))?,
        }
    }
    out.line(format_args!("{} cases, {wrong} of them wrong", cases.len()))?;
    Ok(if wrong == 0 { CommandStatus::Done } else { CommandStatus::Failed })
}
