//! Readers of a run directory from someone else.

use std::fs;
use std::path::Path;

use neuroshard::job::{
    ExportAudit, ExportAuditOptions, ExportFormat, Job, JobConfig, JobOptions, Model, RunAudit,
    RunAuditOptions, Segments,
};
use neuroshard_train::{SegmentReceipt, SegmentReceiptHead, SegmentReceiptLog, hash_settings};
use neuroshard_view::report::{ResultsTable, page, problems, read_runs};

use super::{Outcome, dir_of, ensure};

pub fn report(path: &Path) -> Outcome {
    let runs = read_runs(&[dir_of(path).to_owned()])?;
    page(&runs, "run").render();
    ResultsTable::from_runs(&runs).to_csv();
    problems(&runs);
    Ok(())
}

pub fn config(path: &Path) -> Outcome {
    _ = report(path);
    open_audit(path).map(drop)
}

/// Reads the bytes as they are, and then with the hashes that an attacker could compute.
pub fn receipts(path: &Path) -> Outcome {
    _ = SegmentReceiptLog::read(path);
    let text = fs::read_to_string(path)?;
    let (head, segments) = text.split_once('\n').ok_or("no head")?;
    let mut head: SegmentReceiptHead = serde_json::from_str(head)?;
    head.plan_hash = hash_settings(&head.plan);
    head.chain = head.expected_chain();
    let mut chain = head.chain;
    let mut lines = vec![serde_json::to_string(&head)?];
    for line in segments.lines() {
        let segment = serde_json::from_str::<SegmentReceipt>(line)?.chained(chain);
        chain = segment.chain;
        lines.push(serde_json::to_string(&segment)?);
    }
    fs::write(path, lines.join("\n") + "\n")?;
    let audit = open_audit(path)?;
    ensure(*audit.steps().end() <= 16)?;
    ensure(audit.replay()?.passed())
}

pub fn write_example_export(dir: &Path) {
    _ = fs::remove_dir_all(dir);
    // The golden run has lost its dataset, so its manifest would have no recipe.
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("run");
    let mut config = JobConfig::new(&run).set("train.steps", 2).set("device.threads", 1);
    let sizes = "model.width=8 model.layers=1 model.heads=1 model.kv_heads=1 model.ffn=8 \
                 model.vocab=257 train.seq_len=8 train.batch_sequences=1 train.eval_sequences=1";
    config.overrides.extend(sizes.split(' ').map(str::to_owned));
    Job::open(&config, JobOptions::default()).unwrap().train(|_| {}).unwrap();
    Model::open(run).unwrap().export(dir, ExportFormat::default()).unwrap();
}

/// The log's hashes keep a changed manifest from asking for a long replay.
pub fn export_manifest(path: &Path) -> Outcome {
    let overrides = vec!["device.kind=cpu".into(), "device.threads=1".into()];
    let options = ExportAuditOptions { overrides, ..ExportAuditOptions::default() };
    ensure(ExportAudit::open(dir_of(path))?.replay(&options, |_| {})?.passed())
}

fn open_audit(path: &Path) -> Outcome<RunAudit> {
    let overrides = vec!["device.kind=cpu".into(), "device.threads=1".into()];
    let options =
        RunAuditOptions { segments: Segments::All, overrides, ..RunAuditOptions::default() };
    Ok(RunAudit::open(dir_of(path), options)?)
}
