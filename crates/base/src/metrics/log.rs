//! Append-only JSON Lines logs indexed by step: `metrics.jsonl` and `receipts.jsonl`.
//!
//! Resuming first removes the lines after the checkpoint's step. No step appears twice, and apart
//! from timings the file is identical to that of an uninterrupted run.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::MetricsRecord;
use crate::files::{self, AppendFile};
use crate::json_lines::{JsonLines, LineCursor};

/// The file, open for appending.
#[derive(Debug)]
pub struct StepLog {
    file: AppendFile,
    resumed_step: Option<u64>,
}

impl StepLog {
    /// Opens or creates the file at `path`, and removes the lines after `step`. A damaged file is
    /// [copied aside](files::copy_aside), and keeps all its intact lines up to `step`.
    pub fn resume(path: &Path, step: u64) -> io::Result<Self> {
        files::reject_link(path)?;
        let scan = files::retry(path, || match JsonLines::open(path, 0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Scan::default()),
            lines => Scan::read(lines?, step, &mut io::sink()),
        })?;
        if scan.is_damaged {
            files::copy_aside(path).map_err(|error| error.source)?;
            files::retry(path, || keep_intact_lines(path, step))?;
        }
        Ok(Self { file: AppendFile::open(path, scan.kept_bytes)?, resumed_step: scan.last_step })
    }

    /// The step of the last line that [`Self::resume`] has kept.
    pub fn resumed_step(&self) -> Option<u64> {
        self.resumed_step
    }

    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Appends a line, as [`AppendFile::append`] does. It must have a field `step`.
    pub fn append(&mut self, record: &impl Serialize) {
        // Serializing a record cannot fail.
        let mut line = serde_json::to_vec(record).unwrap_or_default();
        line.push(b'\n');
        self.file.append(&line);
    }

    /// Flushes every line to disk.
    pub fn sync(&mut self) -> io::Result<()> {
        self.file.sync()
    }
}

/// The loss of each evaluation in the file at `path`, by step. Empty if it cannot be read.
pub fn heldout_losses(path: &Path) -> BTreeMap<u64, f64> {
    let mut losses = BTreeMap::new();
    let mut note = |record: MetricsRecord| {
        if let MetricsRecord::Eval(eval) = record {
            losses.insert(eval.step, eval.loss);
        }
    };
    _ = files::retry(path, || LineCursor::default().read_new(path, &mut note));
    losses
}

/// The intact lines of a log that belong to the steps up to a given one.
#[derive(Default)]
struct Scan {
    kept_bytes: u64,
    last_step: Option<u64>,
    /// Whether the file is more than these lines and what a killed writer has added to them.
    is_damaged: bool,
}

impl Scan {
    /// Also writes the lines to `kept`.
    fn read(mut lines: JsonLines, step: u64, kept: &mut impl Write) -> io::Result<Self> {
        #[derive(Deserialize)]
        struct Line {
            step: u64,
        }
        let mut scan = Self::default();
        while let Some(line) = lines.read::<Line>()? {
            match line {
                Ok(line) if line.step <= step => {
                    kept.write_all(lines.line())?;
                    scan.kept_bytes += lines.line().len() as u64;
                    scan.last_step = Some(line.step);
                    // An earlier line has a step that cannot be its own.
                    scan.is_damaged |= scan.kept_bytes != lines.offset();
                }
                Ok(_) => {}
                Err(_) => scan.is_damaged = true,
            }
        }
        if lines.is_torn() {
            let parsed = serde_json::from_slice::<IgnoredAny>(lines.line());
            let is_start_of_line = parsed.is_err_and(|error| error.is_eof());
            // The lines of a step are synced before its checkpoint is written.
            let is_later = step == u64::MAX || scan.last_step.unwrap_or(0) >= step;
            scan.is_damaged |= !(is_start_of_line && is_later);
        }
        Ok(scan)
    }
}

fn keep_intact_lines(path: &Path, step: u64) -> io::Result<()> {
    let mut draft = BufWriter::new(files::create_draft(path).map_err(|error| error.source)?);
    Scan::read(JsonLines::open(path, 0)?, step, &mut draft)?;
    draft.flush()?;
    files::publish_file(draft.get_ref(), &files::draft_path(path), path).map_err(|it| it.source)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::metrics::EvalRecord;

    fn record(step: u64) -> MetricsRecord {
        let loss = 1.5;
        let perplexity = 4.5;
        MetricsRecord::Eval(EvalRecord { step, loss, perplexity, ..EvalRecord::default() })
    }

    #[test]
    fn a_resume_removes_later_and_torn_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("metrics.jsonl");
        let mut log = StepLog::resume(&path, 0).unwrap();
        for step in 1..=5 {
            log.append(&record(step));
        }
        drop(log);
        let whole = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("{whole}{{\"kind\":\"step\",\"st")).unwrap();
        drop(StepLog::resume(&path, 5).unwrap());
        assert_eq!(fs::read_to_string(&path).unwrap(), whole);
        let mut log = StepLog::resume(&path, 3).unwrap();
        log.append(&record(4));
        let steps: Vec<_> = fs::read_to_string(&path)
            .unwrap()
            .lines()
            .map(|l| {
                serde_json::from_str::<serde_json::Value>(l).unwrap()["step"].as_u64().unwrap()
            })
            .collect();
        assert_eq!(steps, [1, 2, 3, 4]);
        assert_eq!(Vec::from_iter(heldout_losses(&path).into_keys()), steps);
        assert_eq!(files::list_names(dir.path()).unwrap(), ["metrics.jsonl"]);
    }

    #[test]
    fn damage_is_kept_and_costs_no_intact_line() {
        let line = |step: u64| format!("{{\"step\":{step}}}\n");
        let lines = |steps: &[u64]| String::from_iter(steps.iter().copied().map(line));
        let cases = [
            (format!("{}z\"step\":2}}\n{}", line(1), lines(&[3, 4, 5])), &[1, 3, 4][..]),
            // A flipped digit is not the end.
            (lines(&[1, 6, 3, 4, 5]), &[1, 3, 4]),
            (lines(&[1, 2, 3, 4]) + "\0\0\0", &[1, 2, 3, 4]),
            // No crash tears a line before the checkpoint.
            (lines(&[1, 2]) + "{\"st", &[1, 2]),
        ];
        for (text, intact) in cases {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("log");
            fs::write(&path, &text).unwrap();
            assert_eq!(StepLog::resume(&path, 4).unwrap().resumed_step(), intact.last().copied());
            assert_eq!(fs::read_to_string(&path).unwrap(), lines(intact));
            assert_eq!(fs::read_to_string(dir.path().join("log.damaged")).unwrap(), text);
        }
    }
}
