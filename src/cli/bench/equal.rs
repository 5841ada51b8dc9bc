//! `neuroshard bench --check`: checks that kernels are bitwise deterministic and match the CPU.

use neuroshard_kernels::cases::Selection;
use neuroshard_kernels::cases::equal::{BitComparison, check};
use serde_json::json;

use super::{Args, JsonLines, open_reference, precisions, shapes};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, device};
use crate::config::RunConfig;

/// Runs each case `runs` times. It fails at the end if bits differed or an operation failed.
pub fn run(
    args: &Args,
    config: &RunConfig,
    runs: u64,
    json: &mut JsonLines,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let mut selection = Selection::ragged(precisions(config)?);
    selection.ops = args.op.clone();
    if !args.shape.is_empty() {
        selection.shapes = shapes(&args.shape)?;
    }
    let cases = selection.cases()?;
    let kernels = device::open(&config.device)?;
    let other = open_reference(&config.device)?;
    let name = kernels.describe();
    let than = other.describe();
    out.line(format_args!("{runs} runs of each case on {name}, and one on {than}"))?;
    let mut wrong = 0;
    for case in &cases {
        let verdict = check(kernels.as_ref(), Some(other.as_ref()), case, runs);
        let good = matches!(verdict, Ok(BitComparison::Equal(_)));
        wrong += usize::from(!good);
        let (verdict, reason) = match verdict {
            Ok(BitComparison::Equal(_)) => ("equal", None),
            Ok(BitComparison::Nondeterministic { run }) => {
                ("VARIES", Some(format!("run {run} differs from the first")))
            }
            Ok(BitComparison::Differs) => ("DIFFERS", Some(format!("from {than}"))),
            Err(why) => ("FAILED", Some(why.to_string())),
        };
        let case = format!("{case:?}");
        json.append(&json!({ "case": case, "verdict": verdict.to_lowercase(), "reason": reason }))?;
        let reason = reason.map_or(String::new(), |reason| format!(": {reason}"));
        out.line(format_args!("{verdict:12}{case}{reason}"))?;
    }
    out.line(format_args!("{} cases, {wrong} of them wrong", cases.len()))?;
    Ok(if wrong == 0 { CommandStatus::Done } else { CommandStatus::Failed })
}
