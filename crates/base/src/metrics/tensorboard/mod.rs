//! TensorBoard event files: TFRecord-framed protobuf `Event` messages with scalar summaries
//! (TensorFlow's `event.proto` and `summary.proto`).

mod crc32c;
mod event;
mod record;

use std::fs::File;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use crate::files::AppendFile;

/// An event file that is being written.
#[derive(Debug)]
pub struct EventFile {
    file: AppendFile,
}

impl EventFile {
    /// Creates a file in `dir` for the steps from `step` on. TensorBoard discards those steps
    /// from older event files, as a resume requires.
    pub fn create(dir: &Path, step: u64) -> io::Result<Self> {
        let path = dir.join(name(dir, seconds() as u64)?);
        File::create_new(&path)?;
        let mut new = Self { file: AppendFile::open(&path, 0)? };
        let time = seconds();
        new.write(&event::version(time));
        new.write(&event::start(time, step));
        Ok(new)
    }

    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Appends values of `step`, by their names, visible to readers at once.
    pub fn append(&mut self, step: u64, scalars: &[(impl AsRef<str>, f64)]) {
        let scalars = Vec::from_iter(scalars.iter().map(|(tag, value)| (tag.as_ref(), *value)));
        self.write(&event::scalars(seconds(), step, &scalars));
    }

    fn write(&mut self, event: &[u8]) {
        self.file.append(&record::framed(event));
    }
}

/// Names a new file. TensorBoard reads files in name order, so its timestamp must be the latest.
fn name(dir: &Path, now: u64) -> io::Result<String> {
    let mut time = now;
    for entry in fs::read_dir(dir)? {
        let found = entry?.file_name();
        let found = found.to_str().and_then(|name| name.strip_prefix(PREFIX));
        let found = found.and_then(|rest| rest.get(..10)?.parse::<u64>().ok());
        time = time.max(found.map_or(0, |found| found + 1));
    }
    let host = rustix::system::uname();
    let host: String = host.nodename().to_string_lossy().chars().filter(is_plain).collect();
    Ok(format!("{PREFIX}{time:010}.{host}.{}", std::process::id()))
}

fn is_plain(c: &char) -> bool {
    c.is_ascii_alphanumeric() || "-._".contains(*c)
}

/// Seconds since 1970.
fn seconds() -> f64 {
    let time = SystemTime::now().duration_since(UNIX_EPOCH);
    time.unwrap_or_default().as_secs_f64()
}

const PREFIX: &str = "events.out.tfevents.";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_sort_chronologically() {
        let dir = tempfile::tempdir().unwrap();
        let far = format!("{PREFIX}9000000000.other.1");
        for other in [&far[..], "events.out.tfevents.short", "metrics.jsonl"] {
            fs::write(dir.path().join(other), "").unwrap();
        }
        let first = EventFile::create(dir.path(), 1).unwrap();
        let second = EventFile::create(dir.path(), 1).unwrap();
        let names = [first.path(), second.path()].map(|p| p.file_name().unwrap().to_owned());
        assert!(names[0].to_str().unwrap() > &far[..] && names[1] > names[0], "{names:?}");
    }
}
