//! A temporary directory in which the program runs.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard::job::DirectoryKind;
use serde_json::Value;
use tempfile::TempDir;

use crate::program::{Process, TIMEOUT, program};

/// A model with a few thousand weights, whose step takes about a millisecond.
const SMALL_RUN: &str = "
model = { width = 24, layers = 2, heads = 3, kv_heads = 1, ffn = 32, vocab = 264 }
train = { steps = 40, seq_len = 16, batch_sequences = 8, eval_sequences = 2 }
device = { kind = 'cpu', threads = 1 }
parallel.oversubscribe = true
";

/// Commands are given as one string, which is split at spaces.
pub struct Workspace {
    dir: TempDir,
}

impl Workspace {
    /// Creates a directory with the config file `small.toml`.
    pub fn new() -> Self {
        let workspace = Self { dir: tempfile::tempdir().unwrap() };
        fs::write(workspace.path("small.toml"), SMALL_RUN).unwrap();
        workspace
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the text of a file, which is empty if the file does not exist yet.
    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = program(&Vec::from_iter(line.split_whitespace()));
        command.current_dir(self.dir.path()).env("XDG_STATE_HOME", self.path(".state"));
        command
    }

    /// Runs a command, which must succeed. Returns its output.
    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{line}: {}\n{printed}{errors}", output.status);
        printed
    }

    /// Starts a command whose output goes to the file `log`.
    pub fn start(&self, log: &str, line: &str) -> Process {
        Process::start(&self.path(log), self.command(line))
    }

    /// Waits until the file `log` contains `text`.
    #[track_caller]
    pub fn wait_for(&self, log: &str, text: &str) {
        self.poll(log, text, || self.read(log).contains(text).then_some(()));
    }

    /// Waits for a process that writes to `log`, and checks that it succeeded.
    #[track_caller]
    pub fn wait_for_success(&self, log: &str, mut process: Process) {
        let status = self.poll(log, "exit", || process.0.try_wait().unwrap());
        assert!(status.success(), "{status}:\n{}", self.read(log));
    }

    #[track_caller]
    fn poll<T>(&self, log: &str, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(found) = look() {
                return found;
            }
            assert!(Instant::now() < deadline, "no `{what}` in {log}:\n{}", self.read(log));
            sleep(Duration::from_millis(5));
        }
    }

    /// Checks that a backup would miss nothing in the directory `name`.
    #[track_caller]
    pub fn assert_is_listed(&self, name: &str, kind: DirectoryKind) {
        let mut unlisted = neuroshard_base::files::list_names(&self.path(name)).unwrap();
        assert!(!unlisted.is_empty());
        unlisted.retain(|entry| !kind.is_own(entry));
        assert!(unlisted.is_empty(), "crates/run/src/job/lasting.rs lacks {unlisted:?} of {name}");
    }

    /// Returns the hash of the weights and optimizer state in the last checkpoint of `run`.
    #[track_caller]
    pub fn state_hash(&self, run: &str) -> String {
        let printed = self.run(&format!("verify {run}"));
        let hash = printed.split_whitespace().find(|word| word.len() == 64);
        hash.expect(&printed).to_owned()
    }

    /// Returns the training loss of each step of `run`.
    pub fn losses(&self, run: &str) -> Vec<f64> {
        self.metric(run, "step", "loss")
    }

    /// Returns the values of `key` in the records of this `kind` that `run` has logged.
    pub fn metric(&self, run: &str, kind: &str, key: &str) -> Vec<f64> {
        let log = self.read(&format!("{run}/metrics.jsonl"));
        let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        lines.filter(|line| line["kind"] == kind).filter_map(|line| line[key].as_f64()).collect()
    }
}
