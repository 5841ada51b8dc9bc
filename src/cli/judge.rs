//! `neuroshard audit judge`: settles which of two machines computed an operation correctly.

use std::path::PathBuf;

use serde_json::json;

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::job;
use crate::job::{Ruling, Verdict};

/// Arguments of `audit judge`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Directory of a run that was trained with --receipts.
    #[arg(value_name = "RUN")]
    run: PathBuf,
    /// The file that `neuroshard audit --trace` wrote on one machine.
    #[arg(value_name = "TRACE")]
    trace: PathBuf,
    /// The file that `neuroshard audit --compare TRACE --evidence` wrote on the other.
    #[arg(value_name = "EVIDENCE")]
    evidence: PathBuf,
    /// Override a setting that does not affect results, such as data.dir if the dataset has moved,
    /// or device.level=auto for the fastest kernels. Repeatable.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "\
Two machines replay a step and disagree about one operation:
  neuroshard audit runs/proved --step 57 --trace one.jsonl
  neuroshard audit runs/proved --step 57 --compare one.jsonl --evidence two.evidence
Anyone can then settle the dispute by running only that operation, on the portable kernels:
  neuroshard audit judge runs/proved one.jsonl two.evidence
Exit codes: 0 the trace is right, 1 it is wrong, 2 no verdict.";

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let Ruling { step, call, verdict, device } =
        job::judge(&args.run, &args.trace, &args.evidence, &args.overrides)?;
    let (word, operation, label, why) = match verdict {
        Verdict::Right(name) => ("right", Some(name), "RIGHT", "the correct results"),
        Verdict::Wrong(name) => ("wrong", Some(name), "WRONG", "other results"),
        Verdict::OtherOperation(name) => ("other_operation", name, "WRONG", "another operation"),
    };
    if args.json {
        out.json(&json!({ "step": step, "call": call, "operation": operation, "verdict": word }))?;
    } else {
        let name = operation.unwrap_or("no operation");
        out.line(format_args!("disputed   step {step}, operation {call}: {name}, on {device}"))?;
        out.line(format_args!("{label}      {} has {why}", args.trace.display()))?;
    }
    Ok(if word == "right" { CommandStatus::Done } else { CommandStatus::Failed })
}
