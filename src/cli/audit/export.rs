//! `neuroshard audit EXPORT`: computes an export again, and compares the files.

use neuroshard_audit::FoundExport;
use neuroshard_train::is_part_of_job;

use super::{Args, ReportPrinter, on_ranks};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::job::{ExportAudit, ExportAuditOptions};

pub fn run(args: &Args, found: FoundExport, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let kind = found.kind;
    let mut audit = ExportAudit::new(found)?.sample(args.sample);
    let allowed = ["--data", "--from", "--tokenizer", "--chat-template", "--trust", "--ranks"];
    if audit.is_from_federation() {
        args.allow_only(kind, &[&allowed[..], &["--sample"]].concat())?;
    } else {
        args.allow_only(kind, &allowed)?;
        let is_unread = |key: &str| is_part_of_job(key) && key != "train.micro_batch_sequences";
        args.reject_settings(kind, is_unread)?;
    }
    if let Some(anchor) = &args.trust {
        audit = audit.trust(anchor.clone());
    }
    on_ranks(args, out, |rank, out| {
        let options = ExportAuditOptions {
            inputs: args.named_inputs(),
            overrides: args.overrides.clone(),
            rank: rank.clone(),
        };
        let mut printer = ReportPrinter::new(args.json, kind);
        let found = audit.replay_with_events(&options, &mut printer.observer(rank, out))?;
        printer.finish(&found.report, found.details, out)
    })
}
