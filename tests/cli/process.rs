//! Runs the program, and creates a small run for other tests.

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;
use std::{fs, iter, thread};

use neuroshard_base::shell::quote;

use crate::transcript;

pub const PROGRAM: &str = env!("CARGO_BIN_EXE_neuroshard");

/// The result of a command.
#[derive(Debug)]
pub struct Ran {
    /// The command line, for transcripts.
    command: String,
    /// Exit code. `None` if a signal ended the process.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Ran {
    /// Runs `command` and waits for it to exit.
    pub fn run(command: &mut Command) -> Self {
        let output = command.output().unwrap();
        Self::new(command, output)
    }

    fn new(command: &Command, output: Output) -> Self {
        let words = iter::once(command.get_program()).chain(command.get_args());
        let words = Vec::from_iter(words.map(|word| quote(&*word.to_string_lossy())));
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        let ran = Self {
            command: words.join(" "),
            code: output.status.code(),
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        };
        assert!(!ran.stderr.contains("panicked"), "{}", ran.stderr);
        ran
    }

    /// Checks its exit code.
    #[track_caller]
    pub fn exited(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{}\n{}\n{}", self.command, self.stdout, self.stderr);
        self
    }

    /// Checks that it succeeded.
    #[track_caller]
    pub fn ok(self) -> Self {
        self.exited(0)
    }

    /// Checks that it succeeded, and adds its output to the test's transcript.
    #[track_caller]
    pub fn shown(self) -> Self {
        self.record(&self.stdout, self.stderr.lines());
        self.ok()
    }

    /// Checks that it succeeded, and adds only its warnings, if any, to the test's transcript.
    #[track_caller]
    pub fn warned(self) -> Self {
        self.record("", self.stderr.lines().filter(|line| line.contains("warning: ")));
        self.ok()
    }

    /// Checks that it failed with exit code `code`, and adds its output to the test's transcript.
    #[track_caller]
    pub fn refused(self, code: i32) -> Self {
        self.record(&self.stdout, self.stderr.lines());
        self.exited(code)
    }

    /// Like [`Self::refused`], but adds only the error, because what precedes it varies.
    #[track_caller]
    pub fn failed(self, code: i32) -> Self {
        self.record("", self.stderr.lines().skip_while(|line| !line.starts_with("error: ")));
        self.exited(code)
    }

    #[track_caller]
    fn record<'a>(&self, stdout: &str, stderr: impl Iterator<Item = &'a str>) {
        let mut lines = vec![format!("$ {}", self.command.replace('\n', "\\n"))];
        lines.extend(stdout.lines().map(str::to_owned));
        lines.extend(stderr.map(|line| format!("! {line}")));
        lines.extend(self.code.filter(|&code| code != 0).map(|code| format!("exit {code}")));
        transcript::record(lines.join("\n"));
    }
}

/// Runs the program and waits for it to exit.
pub fn neuroshard(args: &[&str]) -> Ran {
    Ran::run(Command::new(PROGRAM).args(args))
}

/// Runs the program, and samples how many MiB of mapped files, mostly its code, were resident.
pub fn neuroshard_with_resident_code(args: &[&str]) -> (Ran, f64) {
    let mut command = Command::new(PROGRAM);
    command.args(args).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().unwrap();
    let status_file = format!("/proc/{}/status", child.id());
    let waiter = thread::spawn(|| child.wait_with_output().unwrap());
    let mut peak_kib = 0.0f64;
    while !waiter.is_finished() {
        let status = fs::read_to_string(&status_file).unwrap_or_default();
        if let Some(value) = status.lines().find_map(|line| line.strip_prefix("RssFile:")) {
            peak_kib = peak_kib.max(value.trim_end_matches("kB").trim().parse().unwrap());
        }
        thread::sleep(Duration::from_millis(1));
    }
    (Ran::new(&command, waiter.join().unwrap()), peak_kib / 1024.0)
}

/// Runs a shell script. `$PROGRAM` is the path of the program.
pub fn shell(script: &str, args: &[&str]) -> Ran {
    let mut command = Command::new("sh");
    command.args(["-c", script, "sh"]).args(args).env("PROGRAM", PROGRAM);
    Ran::run(&mut command)
}

/// Starts the program without reading its output.
pub fn start(args: &[String]) -> Child {
    let mut command = Command::new(PROGRAM);
    command.args(args).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().unwrap()
}

/// Arguments for training a model with a few thousand weights in `dir`. A step takes about 0.2 ms.
pub fn small_run(dir: &Path, sets: &[&str]) -> Vec<String> {
    let dir = format!("run.dir={}", dir.display());
    let fixed = [
        &dir[..],
        "model.width=24",
        "model.layers=2",
        "model.heads=3",
        "model.kv_heads=1",
        "model.ffn=32",
        "model.vocab=264",
        "train.seq_len=16",
        "train.batch_sequences=4",
        "train.micro_batch_sequences=2",
        "train.steps=40",
        "train.eval_every=0",
        "train.eval_sequences=2",
        "device.threads=1",
    ];
    let sets = fixed.into_iter().chain(sets.iter().copied());
    let sets = sets.flat_map(|set| ["--set".to_owned(), set.to_owned()]);
    ["train".to_owned()].into_iter().chain(sets).collect()
}

/// Trains that model and waits for the process to exit.
pub fn train(dir: &Path, sets: &[&str]) -> Ran {
    let args = small_run(dir, sets);
    neuroshard(&args.iter().map(String::as_str).collect::<Vec<_>>())
}

/// The hash of the training state, computed from the bytes of the checkpoint at `path`.
pub fn state_hash(path: &Path) -> String {
    let ran = neuroshard(&["verify", path.to_str().unwrap()]).ok();
    let hash = ran.stdout.split_whitespace().find(|word| word.len() == 64);
    hash.unwrap_or_else(|| panic!("no hash in {}", ran.stdout)).to_owned()
}

/// The newest checkpoint of `run`.
pub fn latest_checkpoint(run: &Path) -> String {
    let status = neuroshard(&["status", run.to_str().unwrap(), "--json"]).ok().stdout;
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    status["checkpoint"].as_str().unwrap().to_owned()
}

/// The metrics of a run. Every line must be complete.
pub fn metrics(dir: &Path) -> Vec<serde_json::Value> {
    let text = fs::read_to_string(dir.join("metrics.jsonl")).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Step and loss from the lines about steps.
pub fn losses(dir: &Path) -> Vec<(u64, f64)> {
    let lines = metrics(dir);
    let steps = lines.iter().filter(|line| line["kind"] == "step");
    steps.map(|l| (l["step"].as_u64().unwrap(), l["loss"].as_f64().unwrap())).collect()
}
