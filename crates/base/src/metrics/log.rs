//! Append-only JSON Lines logs indexed by step: `metrics.jsonl` and `receipts.jsonl`.
//!
//! Resuming first truncates the lines after the checkpoint's step. No step appears twice, and apart
//! from timings the file is identical to that of an uninterrupted run.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::MetricsRecord;
use crate::files::{self, AppendFile};

/// The file, open for appending.
#[derive(Debug)]
pub struct StepLog {
    file: AppendFile,
}

impl StepLog {
    /// Opens or creates the file at `path`, and truncates the lines after `step`.
    pub fn resume(path: &Path, step: u64) -> io::Result<Self> {
        let kept = files::retry(path, || match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            file => bytes_up_to(file?, step),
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

/// Reads the next line, of at most `max_bytes`. Returns `None` at the end of the file.
pub fn read_json_line<T: DeserializeOwned>(
    reader: &mut impl BufRead,
    max_bytes: u64,
) -> io::Result<Option<T>> {
    let mut text = Vec::new();
    if reader.take(max_bytes).read_until(b'\n', &mut text)? == 0 {
        return Ok(None);
    }
    if text.last() == Some(&b'\n') {
        return Ok(Some(serde_json::from_slice(&text)?));
    }
    let is_long = text.len() as u64 == max_bytes;
    let why = if is_long { "the line is too long" } else { "the file was truncated" };
    Err(io::Error::new(io::ErrorKind::InvalidData, why))
}

/// Step of the last evaluation in the file at `path`.
pub fn last_eval_step(path: &Path) -> Option<u64> {
    let text = files::read_to_string(path).ok()?;
    text.lines().rev().find_map(|line| match serde_json::from_str(line) {
        Ok(MetricsRecord::Eval(eval)) => Some(eval.step),
        _ => None,
    })
}

/// Length of the leading complete lines that belong to steps up to `step`.
fn bytes_up_to(file: File, step: u64) -> io::Result<u64> {
    #[derive(Deserialize)]
    struct Line {
        step: u64,
    }
    let mut reader = BufReader::new(file);
    let mut kept = 0;
    let mut line = Vec::new();
    loop {
        line.clear();
        let read = reader.read_until(b'\n', &mut line)?;
        let whole = line.last() == Some(&b'\n');
        match serde_json::from_slice::<Line>(&line) {
            Ok(parsed) if whole && parsed.step <= step => kept += read as u64,
            // Past the step, or cut short when a writer was killed.
            _ => return Ok(kept),
        }
    }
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
