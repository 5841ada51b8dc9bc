//! The processes of one member.

use std::fs::File;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::event::Notice;
use neuroshard_diloco::genesis::GenesisMember;
use neuroshard_node::{NodePhase, NodeStatus};
use rustix::process::{Pid, Signal, kill_process};

use super::view::report;
use crate::cli::{Failure, STOPPED};

/// A member of the federation. Dropping it ends its processes.
pub struct LocalMember {
    pub name: String,
    pub id: PeerId,
    /// The directory of its node.
    pub dir: PathBuf,
    node: Process,
    trainer: Process,
}

/// A child process and its log.
pub struct Process {
    child: Child,
    log: PathBuf,
    arguments: Vec<String>,
    /// When to start it again, after it was killed.
    restart_at: Option<Instant>,
}

impl LocalMember {
    /// Starts the node and the trainer, each with its further arguments.
    pub fn start(
        member: &GenesisMember,
        dir: &Path,
        node: &[String],
        trainer: &[String],
    ) -> Result<Self, Failure> {
        let path = dir.display().to_string();
        let start = |log, only: [&str; 2], more: &[String]| {
            let first = ["federation", "start", &path, only[0], only[1]];
            Process::start(dir.join(log), [&first.map(String::from), more].concat())
        };
        let only_trainer = ["--only=trainer", "--set=device.threads=1"];
        let listen = format!("--listen={}", member.addresses[0]);
        Ok(Self {
            name: member.name.clone(),
            id: member.key,
            dir: dir.to_owned(),
            node: start("node.log", ["--only=node", &listen], node)?,
            trainer: start("trainer.log", only_trainer, trainer)?,
        })
    }

    /// The status of its node, if that is running and has written one since Unix time `started`.
    pub fn status(&self, started: u64) -> Option<NodeStatus> {
        let status = NodeStatus::read(&self.dir).filter(|_| self.is_node_running());
        status.filter(|status| status.started >= started)
    }

    /// Whether its node was running at the last [`Self::supervise`].
    pub fn is_node_running(&self) -> bool {
        self.node.restart_at.is_none()
    }

    /// Restarts the processes that were killed or stopped, after a pause. Fails if one has exited
    /// with an error, because it would only fail again.
    pub fn supervise(&mut self) -> Result<(), Failure> {
        let name = &self.name;
        let shows =
            |is_so: &dyn Fn(NodeStatus) -> bool| NodeStatus::read(&self.dir).is_some_and(is_so);
        // An audit, a challenge or a rollback may come after the trainers have finished.
        let has_work =
            |node: NodeStatus| node.audits.own_pending > 0 || node.phase == NodePhase::Training;
        for (role, process) in [("node", &mut self.node), ("trainer", &mut self.trainer)] {
            match (process.restart_at, process.child.try_wait()?) {
                (Some(at), _) if at <= Instant::now() => {
                    *process = Process::start(process.log.clone(), process.arguments.clone())?;
                    report(&Notice::success(format!("{name}'s {role} is restarted")));
                }
                (None, Some(_)) if shows(&|node| node.is_removed(self.id)) => {}
                // A trainer exits normally at the end of the run, a node after SIGTERM.
                (None, Some(status)) if role == "node" || !status.success() => {
                    if has_failed(status) {
                        let why = process.last_words();
                        return Err(format!("{name}'s {role} failed ({status}); {why}").into());
                    }
                    process.restart_at = Some(Instant::now() + RESTART_DELAY);
                    let text = format!("{name}'s {role} has ended ({status}); the others carry on");
                    report(&Notice::warning(text));
                }
                (None, Some(_)) if shows(&has_work) => {
                    *process = Process::start(process.log.clone(), process.arguments.clone())?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub fn stop_all(members: Vec<Self>) {
        Process::stop_all(members.into_iter().flat_map(|it| [it.trainer, it.node]).collect());
    }
}

/// Whether a process has ended with an error, rather than being killed or stopped.
fn has_failed(status: ExitStatus) -> bool {
    status.signal().is_none() && ![0, STOPPED.into()].map(Some).contains(&status.code())
}

impl Process {
    /// Spawns this program, with its output redirected to a file.
    pub fn start(log: PathBuf, arguments: Vec<String>) -> Result<Self, Failure> {
        let file = File::options().create(true).append(true).open(&log);
        let file =
            file.map_err(|e| Failure::from(e).at(format!("cannot write {}", log.display())))?;
        let program = std::env::current_exe()?;
        let mut command = Command::new(&program);
        command.args(&arguments).arg("--with-parent").stdin(Stdio::null());
        // Ctrl-C reaches only this process, which stops the others in order.
        command.process_group(0).stdout(file.try_clone()?).stderr(file);
        let child = command.spawn();
        let child = child
            .map_err(|e| Failure::from(e).at(format!("cannot start {}", program.display())))?;
        Ok(Self { child, log, arguments, restart_at: None })
    }

    pub fn signal(&mut self, signal: Signal) {
        // The PID of an exited process may have been reused.
        if self.is_running() {
            _ = kill_process(Pid::from_child(&self.child), signal);
        }
    }

    /// Asks processes to stop, and kills those that have not after a timeout.
    pub fn stop_all(mut processes: Vec<Self>) {
        for process in &mut processes {
            process.signal(Signal::TERM);
        }
        let end = Instant::now() + STOP_TIMEOUT;
        while !processes.is_empty() && Instant::now() < end {
            sleep(Duration::from_millis(20));
            processes.retain_mut(Self::is_running);
        }
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// The name of its log, and the last lines in it.
    pub fn last_words(&self) -> String {
        format!("{}:\n  {}", self.log.display(), self.last_lines(LAST_LINES).join("\n  "))
    }

    /// The last `count` lines of its log, or its last error with all causes if that is longer.
    pub fn last_lines(&self, count: usize) -> Vec<String> {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        ending_of_log(&text, count).into_iter().map(str::to_owned).collect()
    }
}

fn ending_of_log(text: &str, count: usize) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().collect();
    // The causes of an error are indented.
    let last_message = lines.iter().rposition(|line| !line.starts_with(' ')).unwrap_or(0);
    lines.split_off(last_message.min(lines.len().saturating_sub(count)))
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have exited already.
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

/// Long enough to see rounds without the member.
const RESTART_DELAY: Duration = Duration::from_secs(10);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Log lines quoted in an error.
const LAST_LINES: usize = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_is_quoted_with_all_its_causes() {
        let log = "round 1\nround 2\nerror: no trainer\n  caused by: no memory\n  see the docs\n";
        assert_eq!(ending_of_log(log, 1)[..2], ["error: no trainer", "  caused by: no memory"]);
        assert_eq!(ending_of_log(log, 4)[0], "round 2");
        assert!(ending_of_log("", 1).is_empty());
    }
}
