//! `neuroshard audit RUN`: replays part of a run and compares it with its receipts.

use neuroshard_train::run_audit::segment_receipts_file;
use serde_json::json;

use super::Args;
use crate::cli::output::{Stdout, printable};
use crate::cli::progress::SlowNotice;
use crate::cli::{CommandStatus, Failure, ranks};
use crate::job::{
    Finding, PathKind, RunAudit, RunAuditOptions, RunAuditReport, Segments, count_segments,
    steps_before_receipts,
};

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    if args.all && args.at.is_some() {
        return Err("--at and --all exclude each other for a run; remove one".into());
    }
    let unless_step = if args.all { Segments::All } else { Segments::Random };
    let published = args.trust.as_ref().map(|it| it.hash_for(&args.path, PathKind::Run));
    let published = published.transpose()?;
    // The ranks rendezvous in the working directory: the audited one may belong to another user.
    ranks::run(args.ranks, ".".as_ref(), out, |rank, out| {
        let options = RunAuditOptions {
            segments: args.at.map_or(unless_step, Segments::Step),
            overrides: args.overrides.clone(),
            published,
            rank: rank.clone(),
        };
        let audit = RunAudit::open(&args.path, options)?;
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

/// Prints what will be replayed, and what the receipts do not cover.
fn print_choice(args: &Args, audit: &RunAudit, out: &mut Stdout) -> Result<(), Failure> {
    let RunAudit { receipts, chosen, kernels, .. } = audit;
    let all = receipts.segments.len();
    let path = segment_receipts_file(&args.path);
    let end = receipts.before(all).0;
    let segments = count_segments(receipts);
    out.line(format_args!("receipts   {}: {segments} up to step {end}", path.display()))?;
    if let Some(before) = steps_before_receipts(receipts, audit.config().run.parent.as_deref()) {
        out.line(format_args!("before     {before}"))?;
    }
    if let Some(count) = chosen.candidates.filter(|count| *count < all) {
        out.line(format_args!("sampled    from those near a checkpoint: {count} of {all}"))?;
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
    let (first, last) = audit.steps().into_inner();
    if let Some(finding) = &report.finding {
        // It may quote the checkpoint, which must not be able to forge a line.
        let finding = printable(&finding.to_string()).replace('\n', " ");
        out.line(format_args!("DIFFERENT  {finding}"))?;
    } else {
        out.line(format_args!("equal      steps {first} to {last} are bitwise identical"))?;
        let begin = audit.receipts.head.step + 1;
        let end = audit.receipts.before(audit.receipts.segments.len()).0;
        if (first, last) != (begin, end) && report.unchecked_steps == 0 {
            let rest = format!("the rest of steps {begin} to {end}");
            out.line(format_args!("unchecked  {rest}; --all replays every step"))?;
        }
    }
    for part in &report.unchecked_parts {
        out.line(format_args!("unchecked  {part}"))?;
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
        Some(Finding::Checkpoint(found)) => {
            json!({ "kind": PathKind::Run, "equal": false, "false_checkpoint": found })
        }
        Some(Finding::Segment(_)) | None => json!({
            "kind": PathKind::Run,
            "equal": report.finding.is_none(),
            "from": from,
            "to": report.segments.last().map_or(from, |segment| segment.to),
            "unchecked_steps": report.unchecked_steps,
            "unchecked_parts": report.unchecked_parts,
            "chain": audit.receipts.chain(),
            "segments": report.segments,
        }),
    }
}
