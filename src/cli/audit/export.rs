//! `neuroshard audit EXPORT`: computes an export again, and compares the files.

use std::path::PathBuf;

use neuroshard_train::train::is_part_of_job;
use neuroshard_train::train::provenance::ModelOrigin;
use serde_json::json;

use super::{Args, ReportPrinter, on_ranks};
use crate::cli::output::Stdout;
use crate::cli::progress::SlowNotice;
use crate::cli::{CommandStatus, Failure, federation};
use crate::job::{ExportAudit, ExportAuditOptions, FoundExport, PathKind, Rank, TrustAnchor};

pub fn run(args: &Args, found: FoundExport, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    if args.from.is_some() && found.base.is_some() {
        return Err("--from: BASE+ADAPTER names the parent already; leave out one of them".into());
    }
    let args = &Args { from: args.from.clone().or(found.base.clone()), ..args.clone() };
    let kind = found.kind;
    let audit = ExportAudit::new(found)?;
    let hash = audit.manifest_hash();
    let allowed =
        ["--data", "--from", "--tokenizer", "--chat-template", "--all", "--trust", "--ranks"];
    let trust = args.trust.clone().filter(|anchor| *anchor != TrustAnchor::Hash(hash));
    if let ModelOrigin::Federation(_) = audit.manifest.origin {
        args.allow_only(kind, &[&allowed[..], &["--sample"]].concat())?;
        if args.sample == Some(0) {
            return Err("--sample 0 lists the spans of an archive; name that instead".into());
        }
        let kind_of = |path: &PathBuf| {
            let kind = PathKind::detect(path).ok();
            kind.filter(|kind| matches!(kind, PathKind::Archive | PathKind::Member))
        };
        let (archives, data): (Vec<_>, _) =
            args.data.iter().cloned().partition(|path| kind_of(path).is_some());
        let ([path], Some(kind)) = (&archives[..], archives.first().and_then(kind_of)) else {
            return Err(ONE_ARCHIVE.into());
        };
        let all = args.sample.is_none();
        let args = Args { path: path.clone(), data, all, trust, ..args.clone() };
        return federation::audit::run(&args, kind, Some(&audit), out);
    }
    args.allow_only(kind, &allowed)?;
    args.reject_settings(kind, |key| is_part_of_job(key) && key != "train.micro_batch_sequences")?;
    if trust.is_some() {
        return Err(
            format!("--trust: not the published export: its manifest's hash is {hash}").into()
        );
    }
    let options = |rank: &Rank| ExportAuditOptions {
        inputs: args.named_inputs(),
        overrides: args.overrides.clone(),
        rank: rank.clone(),
    };
    on_ranks(args, out, |rank, out| {
        let mut printer = ReportPrinter::new(args.json, kind);
        let notice = rank.is_rank_zero().then(|| SlowNotice::new("computing the export again"));
        // If printing fails, it fails again at the end.
        let report = audit.replay(&options(rank), |report| _ = printer.update(report, out))?;
        drop(notice);
        printer.finish(&report, json!({ "manifest": hash }), out)
    })
}

const ONE_ARCHIVE: &str = "--data: besides the text, name one archive of the federation, or a \
                           member that runs with --archive";
