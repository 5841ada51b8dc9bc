//! `neuroshard audit`: replays part of a run and compares it with its receipts.

use std::path::PathBuf;

use neuroshard_base::crypto::Hash;
use neuroshard_train::run_audit::segment_receipts_file;
use serde_json::json;

use super::output::Stdout;
use super::progress::SlowNotice;
use super::segment_receipts::uncovered;
use super::{CommandStatus, Failure, ranks};
use crate::job::{Finding, Rank, RunAudit, RunAuditOptions, RunAuditReport, Segments};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Directory of a run.
    #[arg(value_name = "RUN")]
    run: PathBuf,
    /// Replay the segment that contains this step, from the nearest checkpoint before it. Default:
    /// a random segment that is less than a checkpoint interval past a checkpoint.
    #[arg(long, value_name = "N", conflicts_with = "all")]
    step: Option<u64>,
    /// Replay all segments. Exits with code 1 if the first ones have no checkpoint to start from.
    #[arg(long)]
    all: bool,
    /// Run this many ranks as threads of one process. Under mpirun or srun, each process is a rank
    /// and this flag is not needed. Does not affect the result.
    #[arg(long, value_name = "N")]
    ranks: Option<usize>,
    /// Override a setting that does not affect results, such as device.kind=cuda, or data.dir if
    /// the dataset has moved. Repeatable.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// The published last hash of the receipt log.
    #[arg(long, value_name = "HASH")]
    chain: Option<Hash>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard audit runs/proved
  neuroshard audit runs/proved --step 57 --set device.kind=cuda
Exit codes: 0 the replay matches, 1 the run did not compute what it claims, 2 cannot be checked.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    // The ranks rendezvous in the working directory: the audited one may belong to another user.
    ranks::run(args.ranks, ".".as_ref(), out, |rank, out| {
        let audit = RunAudit::open(&args.run, args.options(rank))?;
        if !args.json {
            print_choice(args, &audit, out)?;
        }
        let notice = rank.is_rank_zero().then(|| SlowNotice::new("replaying the steps"));
        let report = audit.replay()?;
        drop(notice);
        if args.json {
            out.json(&to_json(&audit, &report))?;
        } else {
            print_report(&audit, &report, out)?;
        }
        Ok(if report.passed() { CommandStatus::Done } else { CommandStatus::Failed })
    })
}

impl Args {
    fn options(&self, rank: &Rank) -> RunAuditOptions {
        let unless_step = if self.all { Segments::All } else { Segments::Random };
        RunAuditOptions {
            segments: self.step.map_or(unless_step, Segments::Step),
            overrides: self.overrides.clone(),
            published: self.chain,
            rank: rank.clone(),
        }
    }
}

/// Prints what will be replayed, and what the receipts do not cover.
fn print_choice(args: &Args, audit: &RunAudit, out: &mut Stdout) -> Result<(), Failure> {
    let RunAudit { receipts, chosen, kernels, .. } = audit;
    let all = receipts.segments.len();
    let path = segment_receipts_file(&args.run);
    let end = receipts.before(all).0;
    out.line(format_args!("receipts   {}: {all} segments up to step {end}", path.display()))?;
    if let Some(before) = uncovered(receipts) {
        out.line(format_args!("before     {before}"))?;
    }
    if let Some(count) = chosen.candidates.filter(|count| *count < all) {
        out.line(format_args!("sampled    one of the {count} segments near a checkpoint"))?;
    }
    match &chosen.start.checkpoint {
        Some(path) => out.line(format_args!("from       {}", path.display()))?,
        None => out.line("from       the initial weights, which follow from the seed")?,
    }
    let (first, last) = audit.steps().into_inner();
    out.line(format_args!("replaying  steps {first} to {last} on {}", kernels.describe()))
}

fn print_report(
    audit: &RunAudit,
    report: &RunAuditReport,
    out: &mut Stdout,
) -> Result<(), Failure> {
    match &report.finding {
        None => out.line("equal      the whole state is bitwise identical")?,
        Some(finding) => out.line(format_args!("DIFFERENT  {finding}"))?,
    }
    if report.unchecked_steps > 0 {
        let first = audit.receipts.head.step + 1;
        let last = audit.steps().start() - 1;
        out.line(format_args!(
            "NOT CHECKED  steps {first} to {last}: there is no checkpoint before them"
        ))?;
    }
    Ok(())
}

fn to_json(audit: &RunAudit, report: &RunAuditReport) -> serde_json::Value {
    let from = audit.steps().start() - 1;
    match &report.finding {
        Some(Finding::Checkpoint(found)) => json!({ "equal": false, "false_checkpoint": found }),
        Some(Finding::Segment(_)) | None => json!({
            "equal": report.finding.is_none(),
            "from": from,
            "to": report.segments.last().map_or(from, |segment| segment.to),
            "unchecked_steps": report.unchecked_steps,
            "chain": audit.receipts.chain(),
            "segments": report.segments,
        }),
    }
}
