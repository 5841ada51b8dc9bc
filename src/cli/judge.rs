//! `neuroshard audit judge`: decides which of two machines has computed an operation right.

use std::path::PathBuf;
use std::sync::Arc;

use serde_json::json;

use super::output::Stdout;
use super::replayed_run::{ReplayJob, open_job, read_run, replay_config};
use super::{CommandStatus, Failure};
use crate::audit;
use crate::audit::Evidence;
use crate::audit::Judge;
use crate::audit::ObservedKernels;
use crate::audit::ReplayStart;
use crate::audit::TraceHead;
use crate::audit::TraceReader;
use crate::audit::Verdict;
use crate::backend;
use crate::metrics::RunFolder;
use crate::parallel::Mesh;
use crate::train::Trainer;

/// Arguments of `judge`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The folder of a run that was trained with --receipts.
    #[arg(value_name = "RUN")]
    run: PathBuf,
    /// What `neuroshard audit --trace` has written on one machine.
    #[arg(value_name = "TRACE")]
    trace: PathBuf,
    /// What `neuroshard audit --compare TRACE --evidence` has written on the other one.
    #[arg(value_name = "EVIDENCE")]
    evidence: PathBuf,
    /// Overrides a setting that changes no result, such as data.dir, if the text is elsewhere, or
    /// device.level=auto for the fastest kernels. Can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Prints JSON.
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "\
Two machines have computed a step again, and one operation has other results:
  neuroshard audit runs/proved --step 57 --trace one.jsonl
  neuroshard audit runs/proved --step 57 --compare one.jsonl --evidence two.evidence
Then anybody can say who is right, with the plain Rust kernels, and without computing the rest:
  neuroshard audit judge runs/proved one.jsonl two.evidence
Exit codes: 0 the trace is right, 1 it is wrong, 2 there is no answer.";

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let (receipts, own) = read_run(&args.run, None)?;
    let evidence = Evidence::read(&args.evidence)?;
    let portable = backend::Config { level: "portable".to_owned(), ..backend::Config::cpu() };
    let config = replay_config(&args.run, own, portable, &args.overrides)?;
    let ReplayJob { kernels, dataset, plan } =
        open_job(&config, super::device::open(&config.device)?, &receipts)?;
    let checkpoints = RunFolder::new(&args.run).checkpoints();
    let starts = ReplayStart::of_segments(&receipts, &checkpoints)?.into_iter().flatten();
    let start = starts.into_iter().find(|start| receipts.before(start.segment).0 == evidence.from);
    let start = start.ok_or_else(|| {
        format!("the state after step {} is needed, and this run does not have it", evidence.from)
    })?;
    let trace = TraceReader::open(&args.trace, &TraceHead::new(&plan, evidence.from))?;
    let (step, call) = evidence.place();
    let device = kernels.describe();
    let kernels = Arc::new(ObservedKernels::new(kernels, Judge::new(trace, evidence)));
    let (mesh, layers) = (Mesh::single(plan.parallel.shards), 0..plan.dims.layers);
    let mut trainer = match &start.checkpoint {
        Some(path) => Trainer::from_checkpoint(kernels.clone(), &plan, &mesh, layers, path)?,
        None => Trainer::new(kernels.clone(), &plan, &mesh, layers)?,
    };
    let differences = trainer.state_roots()?.differences(&receipts.before(start.segment).1);
    if !differences.is_empty() {
        let (step, what) = (trainer.steps_done(), differences.join(", "));
        return Err(format!("the state after step {step} is not the claimed one: {what}").into());
    }
    let loader = plan.loader(dataset)?;
    let verdict = audit::judge(&mut trainer, &loader, &kernels)?;
    let (word, operation) = match verdict {
        Verdict::Right(operation) => ("right", Some(operation)),
        Verdict::Wrong(operation) => ("wrong", Some(operation)),
        Verdict::OtherOperation(operation) => ("other_operation", operation),
    };
    let status = if word == "right" { CommandStatus::Done } else { CommandStatus::Failed };
    if args.json {
        out.json(&json!({ "step": step, "call": call, "operation": operation, "verdict": word }))?;
        return Ok(status);
    }
    let (trace, name) = (args.trace.display(), operation.unwrap_or("no operation"));
    out.line(format_args!("judges     step {step}, operation {call}: {name}, on {device}"))?;
    match verdict {
        Verdict::Right(_) => out.line(format_args!("RIGHT      {trace} has its results"))?,
        Verdict::Wrong(_) => out.line(format_args!("WRONG      {trace} has other results"))?,
        Verdict::OtherOperation(_) => {
            out.line(format_args!("WRONG      {trace} has another operation there"))?;
        }
    }
    Ok(status)
}
