//! The result directory of one simulation.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::record::Record;
use super::summary::Summary;
use crate::crypto::{Domain, Hash};
use crate::files;
use crate::simulate::Error;
use crate::simulate::scenario::Scenario;

/// `NAME-HASH` with `scenario.toml`, `rounds.jsonl` and `summary.json`. The summary is written
/// last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResultDir {
    path: PathBuf,
}

impl ResultDir {
    /// The directory for `scenario` under `out`. `data` is the identity of the data.
    pub fn new(out: &Path, scenario: &Scenario, data: Option<Hash>) -> Self {
        let mut both = scenario.hash().as_bytes().to_vec();
        both.extend(data.iter().flat_map(|hash| hash.0));
        let hash = Hash::digest(Domain::Scenario, &both).to_string();
        let name = format!("{}-{}", scenario.scenario.name, &hash[..HASH_DIGITS]);
        Self { path: out.join(name) }
    }

    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The name of the directory.
    pub fn name(&self) -> String {
        self.path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
    }

    /// The summary of a finished run. `None` if the run has not finished.
    pub fn summary(&self) -> Result<Option<Summary>, Error> {
        let path = self.path.join(SUMMARY);
        let size = match fs::metadata(&path) {
            Ok(found) => found.len(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Error::file("read", path)(error)),
        };
        let unread = |why: String| Error::ResultDir {
            path: path.clone(),
            why: format!("{why}; remove the directory to run it again"),
        };
        if size > MAX_SUMMARY_BYTES {
            return Err(unread(format!("{size} bytes are too many for a summary")));
        }
        let text = fs::read_to_string(&path).map_err(Error::file("read", &path))?;
        let summary = serde_json::from_str(&text);
        summary.map(Some).map_err(|error| unread(format!("not a summary: {error}")))
    }

    /// Starts a run. Overwrites the files of an unfinished one.
    pub fn begin(&self, scenario: &Scenario) -> Result<Rounds, Error> {
        fs::create_dir_all(&self.path).map_err(Error::file("make", &self.path))?;
        let settings = self.path.join("scenario.toml");
        fs::write(&settings, scenario.to_toml()).map_err(Error::file("write", &settings))?;
        let path = self.path.join("rounds.jsonl");
        let file = File::create(&path).map_err(Error::file("make", &path))?;
        Ok(Rounds { path, file: BufWriter::new(file) })
    }

    /// Finishes a run.
    pub fn finish(&self, rounds: Rounds, summary: &Summary) -> Result<(), Error> {
        rounds.close()?;
        let mut text = serde_json::to_string_pretty(summary).unwrap_or_default();
        text.push('\n');
        let written = files::replace(&self.path.join(SUMMARY), text.as_bytes());
        written.map_err(|e| Error::file(e.doing, e.path)(e.source))
    }
}

/// The open file `rounds.jsonl`.
#[derive(Debug)]
pub struct Rounds {
    path: PathBuf,
    file: BufWriter<File>,
}

impl Rounds {
    /// Appends a line. Readers see it immediately.
    pub fn append(&mut self, record: &Record) -> Result<(), Error> {
        let written = serde_json::to_writer(&mut self.file, record).map_err(io::Error::from);
        let written = written.and_then(|()| self.file.write_all(b"\n"));
        written.and_then(|()| self.file.flush()).map_err(Error::file("write", &self.path))
    }

    fn close(mut self) -> Result<(), Error> {
        let synced = self.file.flush().and_then(|()| self.file.get_ref().sync_data());
        synced.map_err(Error::file("write", &self.path))
    }
}

const SUMMARY: &str = "summary.json";
/// Number of digits of the hash in a directory's name.
const HASH_DIGITS: usize = 12;
const MAX_SUMMARY_BYTES: u64 = 1 << 20;
