//! The state of a run, polled from its directory.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use toml::Table;

use super::Error;
use super::history::History;
use super::machine::{MachineMonitor, MachineUsage};
use crate::checkpoint;
use crate::metrics::{FileChange, RunDir, TailReader};

/// A run that is being watched.
#[derive(Debug)]
pub struct RunMonitor {
    dir: RunDir,
    tail: TailReader,
    machine: MachineMonitor,
    pub(super) status: RunStatus,
}

/// A snapshot of a run.
#[derive(Clone, Debug, Default)]
pub(super) struct RunStatus {
    /// The directory, as it was named.
    pub name: String,
    /// The device, the profile and the version that the run has written down.
    pub device: String,
    /// Steps that the run will do, and between evaluations.
    pub steps: Option<[f64; 2]>,
    /// Whether it is a federation member, which has rounds for steps and no checkpoints.
    pub is_member: bool,
    /// The accumulated metrics.
    pub history: History,
    /// Lines that could not be read.
    pub unreadable: usize,
    /// Time since the last line was written.
    pub since_last_line: Option<Duration>,
    /// Name of the newest checkpoint, since when it is there, and how many there are.
    pub checkpoint: Option<(String, Duration, usize)>,
    /// This host.
    pub usage: MachineUsage,
}

impl RunMonitor {
    /// The run of `train` in `dir`, which may just have begun.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        fs::metadata(dir).map_err(Error::read(dir))?;
        let run = RunDir::new(dir);
        if !run.metrics().is_file() && !run.config().is_file() {
            let remedy = if dir.join("rounds.jsonl").is_file() {
                "it is a simulation; `neuroshard report` shows it".to_owned()
            } else {
                remedy(dir)
            };
            return Err(Error::NoRun { path: dir.to_owned(), remedy });
        }
        let (name, is_member) = (dir.display().to_string(), run.is_member());
        let status = RunStatus { name, is_member, ..RunStatus::default() };
        let tail = TailReader::new(&run.metrics());
        Ok(Self { dir: run, tail, machine: MachineMonitor::new(), status })
    }

    /// Reads what is new.
    pub fn refresh(&mut self) -> Result<(), Error> {
        let path = self.dir.metrics();
        let new_lines = self.tail.read_new().map_err(Error::read(&path))?;
        if new_lines.change == FileChange::Replaced {
            (self.status.history, self.status.unreadable) = (History::default(), 0);
        }
        self.status.unreadable += new_lines.unreadable;
        new_lines.lines.into_iter().for_each(|line| self.status.history.add(line));
        self.status.since_last_line = age(&path);
        // A resume may rewrite them with other values.
        self.status.steps = steps(&self.dir.config());
        self.status.device = device(&self.dir);
        self.status.checkpoint = newest_checkpoint(&self.dir.checkpoints());
        self.status.usage = self.machine.measure();
        Ok(())
    }
}

/// Which directories inside could have been meant.
fn remedy(dir: &Path) -> String {
    let inside = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut runs: Vec<_> = inside.filter(|path| RunDir::new(path).metrics().is_file()).collect();
    runs.sort();
    match runs.as_slice() {
        [] => "name the run.dir of a run".to_owned(),
        [first, ..] => format!("name one of the {} in it, such as {}", runs.len(), first.display()),
    }
}

/// The time since a file or directory was modified.
fn age(path: &Path) -> Option<Duration> {
    let changed = fs::metadata(path).ok()?.modified().ok()?;
    // A clock of another host may be ahead.
    Some(SystemTime::now().duration_since(changed).unwrap_or_default())
}

/// Steps until the run ends, and between evaluations.
fn steps(config: &Path) -> Option<[f64; 2]> {
    let table: Table = fs::read_to_string(config).ok()?.parse().ok()?;
    let of = |key: &str| table.get("train")?.get(key)?.as_integer().map(|n| n as f64);
    let all = of("steps")?;
    let end = of("stop_after").filter(|end| *end > 0.0).unwrap_or(all);
    Some([end.min(all), of("eval_every").unwrap_or(0.0)])
}

/// The device, as the run recorded it.
fn device(dir: &RunDir) -> String {
    let Some(record) = dir.read_device() else { return String::new() };
    let version = match record.version.as_str() {
        "" => String::new(),
        version => format!("neuroshard {version}"),
    };
    let words = [record.device, record.profile, version];
    words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(", ")
}

/// The newest of the checkpoints in a directory.
fn newest_checkpoint(dir: &Path) -> Option<(String, Duration, usize)> {
    let steps = checkpoint::list_steps(dir).ok()?;
    let newest = checkpoint::path_for_step(dir, *steps.last()?);
    let name = newest.file_name()?.to_string_lossy().into_owned();
    Some((name, age(&newest)?, steps.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_whole_checkpoint_counts() {
        let dir = tempfile::tempdir().unwrap();
        assert!(newest_checkpoint(dir.path()).is_none());
        for name in ["00000900", "00001000", ".unfinished-00001100-5", "100000000"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        let (name, _, count) = newest_checkpoint(dir.path()).unwrap();
        assert_eq!((name.as_str(), count), ("100000000", 3));
    }

    #[test]
    fn a_run_ends_where_its_settings_say() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        for (text, want) in [
            ("[train]\nsteps = 300\nstop_after = 0\neval_every = 50\n", Some([300.0, 50.0])),
            ("[train]\nsteps = 300\nstop_after = 20\n", Some([20.0, 0.0])),
            ("[train]\n", None),
            ("nonsense", None),
        ] {
            fs::write(&path, text).unwrap();
            assert_eq!(steps(&path), want, "{text}");
        }
    }

    #[test]
    fn other_dirs_are_rejected_with_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let refused = |path: &Path| RunMonitor::open(path).unwrap_err().to_string();
        assert!(refused(dir.path()).contains("name the run.dir"));
        fs::create_dir(dir.path().join("a")).unwrap();
        fs::write(dir.path().join("a/metrics.jsonl"), "").unwrap();
        assert!(refused(dir.path()).contains("such as"));
        fs::write(dir.path().join("rounds.jsonl"), "").unwrap();
        assert!(refused(dir.path()).contains("simulation"));
        assert!(refused(&dir.path().join("none")).contains("cannot read"));
    }
}
