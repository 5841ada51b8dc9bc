//! `neuroshard audit` of a member or an archive: replays spans of a federation, offline.

use neuroshard_audit::{ArchiveAuditOptions, audit_archive};

use super::{Args, ReportPrinter, on_ranks};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::job::PathKind;

pub fn run(args: &Args, kind: PathKind, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    on_ranks(args, out, |rank, out| {
        let options = ArchiveAuditOptions {
            dir: &args.path,
            kind,
            trust: args.trust.as_ref(),
            member: args.member.as_deref(),
            at: args.at,
            sample: args.sample,
            overrides: &args.overrides,
            rank,
        };
        let mut printer = ReportPrinter::new(args.json, kind);
        let found = audit_archive(options, None, &mut printer.observer(rank, out))?;
        if args.sample != Some(0) {
            return printer.finish(&found.report, found.details, out);
        }
        // A list of the spans is no audit, and has no verdict.
        match args.json {
            true => out.json(&found.details)?,
            false => printer.update(&found.report, out)?,
        }
        Ok(CommandStatus::Done)
    })
}
