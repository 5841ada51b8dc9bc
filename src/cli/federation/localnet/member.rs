//! The processes of one member.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::cli::Failure;

/// A member of the federation. Dropping it ends its processes.
pub struct Member {
    /// The name in the genesis file.
    pub name: String,
    /// The directory of its node.
    pub dir: PathBuf,
    node: Process,
    trainer: Process,
}

/// A child process and its log.
struct Process {
    child: Child,
    log: PathBuf,
}

impl Member {
    /// Starts the node, which listens on `address`, and the trainer, which gets `choices`.
    pub fn start(
        name: &str,
        dir: &Path,
        address: &str,
        first_wait: Duration,
        choices: &[String],
    ) -> Result<Self, Failure> {
        let path = dir.display().to_string();
        let wait = first_wait.as_secs().to_string();
        let node = ["node", "--dir", &path, "--listen", address, "--first-wait", &wait];
        let mut trainer = vec!["train", "--node", &path, "--threads", "1"];
        trainer.extend(choices.iter().map(String::as_str));
        Ok(Self {
            name: name.to_owned(),
            dir: dir.to_owned(),
            node: Process::start(&dir.join("node.log"), &node)?,
            trainer: Process::start(&dir.join("trainer.log"), &trainer)?,
        })
    }

    /// Fails if one of its processes has. A trainer exits normally after the last step or an
    /// ejection.
    pub fn check(&mut self) -> Result<(), Failure> {
        for process in [&mut self.node, &mut self.trainer] {
            if let Some(status) = process.child.try_wait()?.filter(|status| !status.success()) {
                let log = process.log.display();
                let text = std::fs::read_to_string(&process.log).unwrap_or_default();
                let lines: Vec<&str> = text.lines().rev().take(LAST_LINES).collect();
                let lines: Vec<&str> = lines.into_iter().rev().collect();
                let why = lines.join("\n  ");
                return Err(format!(
                    "a process of {} exited ({status}); {log}:\n  {why}",
                    self.name
                )
                .into());
            }
        }
        Ok(())
    }

    /// Asks both processes to save their state and stop.
    pub fn ask_to_stop(&mut self) {
        for process in [&mut self.trainer, &mut self.node] {
            // The PID of an exited process may have been reused.
            if matches!(process.child.try_wait(), Ok(None)) {
                _ = kill_process(Pid::from_child(&process.child), Signal::TERM);
            }
        }
    }

    /// Waits for both processes to exit, and kills them after a timeout.
    pub fn wait(mut self) {
        let end = Instant::now() + STOP_TIMEOUT;
        for process in [&mut self.trainer, &mut self.node] {
            while Instant::now() < end && matches!(process.child.try_wait(), Ok(None)) {
                sleep(Duration::from_millis(20));
            }
        }
    }
}

impl Process {
    /// Spawns this program, with its output redirected to a file.
    fn start(log: &Path, arguments: &[&str]) -> Result<Self, Failure> {
        let file = File::options().create(true).append(true).open(log);
        let file = file.map_err(|e| format!("cannot write {}: {e}", log.display()))?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(arguments).arg("--with-parent").stdin(Stdio::null());
        // Ctrl-C reaches only this process, which stops the others in order.
        command.process_group(0).stdout(file.try_clone()?).stderr(file);
        Ok(Self { child: command.spawn()?, log: log.to_owned() })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended.
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Log lines quoted in an error.
const LAST_LINES: usize = 5;
