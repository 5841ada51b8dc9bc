//! Append-only JSON Lines logs indexed by step: `metrics.jsonl` and `receipts.jsonl`.
//!
//! Resuming first truncates the lines after the checkpoint's step. No step appears twice, and apart
//! from timings the file is identical to that of an uninterrupted run.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::MetricsRecord;
use crate::files::{self, AppendFile};
use crate::json_lines::{JsonLines, LineCursor};

/// The file, open for appending.
#[derive(Debug)]
pub struct StepLog {
    file: AppendFile,
}

impl StepLog {
    /// Opens or creates the file at `path`, and truncates the lines after `step`.
    pub fn resume(path: &Path, step: u64) -> io::Result<Self> {
        let kept = files::retry(path, || match JsonLines::open(path, 0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            lines => bytes_up_to(lines?, step),
        })?;
        Ok(Self { file: AppendFile::open(path, kept)? })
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

/// Step of the last evaluation in the file at `path`.
pub fn last_eval_step(path: &Path) -> Option<u64> {
    let mut last = None;
    let mut note = |record: MetricsRecord| {
        if let MetricsRecord::Eval(eval) = record {
            last = Some(eval.step);
        }
    };
    files::retry(path, || LineCursor::default().read_new(path, &mut note)).ok()?;
    last
}

/// Length of the leading complete lines that belong to steps up to `step`.
fn bytes_up_to(mut lines: JsonLines, step: u64) -> io::Result<u64> {
    #[derive(Deserialize)]
    struct Line {
        step: u64,
    }
    let mut kept = 0;
    while let Some(Ok(line)) = lines.read::<Line>()?
        && line.step <= step
    {
        kept = lines.offset();
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::metrics::EvalRecord;

    fn record(step: u64) -> MetricsRecord {
        let loss = 1.5;
        let perplexity = 4.5;
        MetricsRecord::Eval(EvalRecord {
            step,
            loss,
            perplexity,
            bits_per_byte: None,
            epsilon: None,
            eval_tokens: 10,
            eval_ms: 1.0,
        })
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
        drop(StepLog::resume(&path, 9).unwrap());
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
        assert_eq!(last_eval_step(&path), Some(4));
    }
}
