//! The first and the latest text that a model has written, kept in its run's directory.

use std::path::Path;

use neuroshard_base::files;
use serde_json::{Value, json};

use crate::{Sample, count};

/// The file in a run's or a member's directory that holds its first and its latest sample.
#[derive(Clone, Copy, Debug)]
pub struct SampleLog;

impl SampleLog {
    /// The name of the file.
    pub const FILE: &str = "samples.json";

    /// Records `sample` as the latest one in `dir`, or as the first one if there is none yet. A
    /// sample with the label of the first one replaces both, because the run has started over.
    pub fn record(dir: &Path, sample: Sample) -> Result<(), files::Error> {
        let first = Self::read(dir).into_iter().next().filter(|first| first.label != sample.label);
        let entries = first.iter().chain([&sample]).map(
            |Sample { label, text }| json!({ "label": truncated(label), "text": truncated(text) }),
        );
        let log = json!({ "version": VERSION, "samples": entries.collect::<Vec<_>>() });
        let path = dir.join(Self::FILE);
        let old = files::read_regular(&path, MAX_FILE_BYTES);
        if old.is_ok_and(|bytes| serde_json::from_slice::<Value>(&bytes).is_err()) {
            files::set_aside(&path)?;
        }
        files::replace(&path, log.to_string().as_bytes())
    }

    /// Returns the first sample and then the latest, as far as they exist. A file that is damaged
    /// counts as empty, and the next sample sets it aside.
    pub fn read(dir: &Path) -> Vec<Sample> {
        let bytes = files::read_regular(&dir.join(Self::FILE), MAX_FILE_BYTES).unwrap_or_default();
        let log: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let Some(entries) = log["samples"].as_array().filter(|_| log["version"] == VERSION) else {
            return Vec::new();
        };
        let parse = |entry: &Value| {
            let label = truncated(entry["label"].as_str()?);
            Some(Sample { label, text: truncated(entry["text"].as_str()?) })
        };
        entries.iter().take(2).filter_map(parse).collect()
    }
}

impl Sample {
    /// What a federation's model has written after so many `rounds`.
    pub fn after_rounds(rounds: u64, text: String) -> Self {
        let label = match rounds {
            0 => "At the start".to_owned(),
            _ => format!("After {}", count(rounds, "round")),
        };
        Self { label, text }
    }

    /// The rounds of a sample from [`Self::after_rounds`].
    pub fn rounds(&self) -> u64 {
        self.label.split(' ').nth(1).and_then(|number| number.parse().ok()).unwrap_or(0)
    }
}

fn truncated(text: &str) -> String {
    text.chars().take(MAX_CHARS).collect()
}

const VERSION: u32 = 1;
const MAX_CHARS: usize = 2000;
/// Enough for four strings in which JSON escapes every character with six bytes.
const MAX_FILE_BYTES: u64 = 1 << 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(label: &str, text: &str) -> Sample {
        Sample { label: label.to_owned(), text: text.to_owned() }
    }

    #[test]
    fn the_first_and_the_latest_sample_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert_eq!(SampleLog::read(dir), []);
        for label in ["start", "1", "2"] {
            SampleLog::record(dir, sample(label, "text")).unwrap();
        }
        assert_eq!(SampleLog::read(dir), [sample("start", "text"), sample("2", "text")]);
        SampleLog::record(dir, sample("start", "again")).unwrap();
        assert_eq!(SampleLog::read(dir), [sample("start", "again")]);
    }

    #[test]
    fn long_samples_are_cut_and_damaged_files_are_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        std::fs::write(dir.join(SampleLog::FILE), "[1, ").unwrap();
        assert_eq!(SampleLog::read(dir), []);
        for character in ["\u{1}", "\u{2}"] {
            let long = character.repeat(100_000);
            SampleLog::record(dir, sample(&long, &long)).unwrap();
        }
        let lengths: Vec<_> = SampleLog::read(dir).iter().map(|it| it.text.len()).collect();
        assert_eq!(lengths, [MAX_CHARS; 2]);
        assert_eq!(std::fs::read(dir.join("samples.json.damaged")).unwrap(), b"[1, ");
    }
}
