//! Processes of the program, for tests with real nodes and trainers.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

/// The timeout for any wait, long enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// A process that is killed when the test ends, even if it fails.
pub struct Process(pub Child);

impl Process {
    /// Starts a command. Its output is appended to `log`.
    pub fn start(log: &Path, mut command: Command) -> Self {
        let log = File::options().create(true).append(true).open(log).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        Self(command.spawn().unwrap())
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // SIGKILL also kills a stopped process. It may have exited already.
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// The program with these arguments.
pub fn program(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_neuroshard"));
    // An account knows its private members, and refuses their text. So each test has its own.
    let account = format!("account-{}-{:?}", std::process::id(), std::thread::current().id());
    command.args(args).env("XDG_DATA_HOME", Path::new(env!("CARGO_TARGET_TMPDIR")).join(account));
    command
}

/// Joins with the arguments `join`, and then becomes the node of the member in `dir`, with the
/// arguments `node`. A join that fails ends the process with its exit code.
#[allow(dead_code, reason = "only the tests of federations start nodes")]
pub fn join_and_run_node(dir: &str, join: &[&str], node: &[&str]) -> Command {
    let line =
        |words: &[&str]| Vec::from_iter(words.iter().map(neuroshard_base::shell::quote)).join(" ");
    let join = line(&[&["--with-parent", "join", "--no-start", "--dir", dir], join].concat());
    let node = line(&[&["federation", "start", dir, "--only=node"], node].concat());
    let script = format!("\"$0\" {join} && exec \"$0\" {node}");
    let mut command = Command::new("sh");
    command.args(["-c", &script, env!("CARGO_BIN_EXE_neuroshard")]);
    command
}

/// Runs the program, which must succeed. Returns its output.
#[track_caller]
pub fn ok(args: &[&str]) -> String {
    let output = program(args).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{args:?}: {}\n{printed}{errors}", output.status);
    printed
}
