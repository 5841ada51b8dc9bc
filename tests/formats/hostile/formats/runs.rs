//! Readers of a run directory from someone else.

use std::fs;
use std::path::Path;

use neuroshard::job::{Audit, AuditOptions, Segments};
use neuroshard::report::{diagnose, render_html};
use neuroshard_train::train::{Receipts, SegmentReceipt};

use super::{Outcome, dir_of, ensure};

pub fn report(path: &Path) -> Outcome {
    let runs = [dir_of(path).to_owned()];
    render_html(&runs, "run")?;
    Ok(diagnose(&runs).map(drop)?)
}

pub fn config(path: &Path) -> Outcome {
    _ = report(path);
    open_audit(path).map(drop)
}

/// An attacker can compute the hash chain too.
pub fn receipts(path: &Path) -> Outcome {
    let text = fs::read_to_string(path)?;
    let (head, segments) = text.split_once('\n').ok_or("no head")?;
    fs::write(path, format!("{head}\n"))?;
    let mut chain = Receipts::read(path)?.chain();
    let mut lines = vec![head.to_owned()];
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

fn open_audit(path: &Path) -> Outcome<Audit> {
    let overrides = vec!["device.kind=cpu".into(), "device.threads=1".into()];
    let options = AuditOptions { segments: Segments::All, overrides, ..AuditOptions::default() };
    Ok(Audit::open(dir_of(path), options)?)
}
