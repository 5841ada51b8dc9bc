//! `neuroshard audit RUN`: replays part of a run and compares it with its receipts.

use serde_json::json;

use super::{Args, ReportPrinter, on_ranks};
use crate::cli::output::Stdout;
use crate::cli::progress::SlowNotice;
use crate::cli::{CommandStatus, Failure};
use crate::job::{PathKind, RunAudit, RunAuditOptions, Segments};

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let segments = match (args.at, args.sample) {
        (None, None) => Segments::All,
        (Some(step), None) => Segments::Step(step),
        (None, Some(1)) => Segments::Random,
        (_, Some(_)) => {
            return Err("for a run, --sample is 1 and excludes --at; repeat it for more".into());
        }
    };
    let published = args.trust.as_ref().map(|it| it.hash_for(&args.path, PathKind::Run));
    let published = published.transpose()?;
    on_ranks(args, out, |rank, out| {
        let options = RunAuditOptions {
            segments,
            overrides: args.overrides.clone(),
            published,
            rank: rank.clone(),
        };
        let audit = RunAudit::open(&args.path, options)?;
        let mut printer = ReportPrinter::new(args.json, PathKind::Run);
        printer.update(&audit.describe(), out)?;
        let notice = rank.is_rank_zero().then(|| SlowNotice::new("replaying the steps"));
        let report = audit.replay()?;
        drop(notice);
        let (first, last) = audit.steps().into_inner();
        let details = json!({ "from": first - 1, "to": last, "chain": audit.receipts.chain() });
        printer.finish(&report, details, out)
    })
}
