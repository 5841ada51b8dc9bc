//! The processes of one member.

use std::fs::File;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::genesis::GenesisMember;
use neuroshard_node::node::access::STATE;
use neuroshard_node::node::{NodePhase, NodeStatus};
use rustix::process::{Pid, Signal, kill_process};

use super::event::DemoEvent;
use crate::cli::events::report;
use crate::cli::{Failure, STOPPED};

/// A member of the federation. Dropping it ends its processes.
pub struct LocalMember {
    pub name: String,
    pub id: PeerId,
    /// The directory of its node.
    pub dir: PathBuf,
    node: Process,
    trainer: Process,
    /// The machines of its pool, apart from the trainer.
    machines: Vec<Process>,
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
    /// Starts the node and the trainer, each with its further arguments. With `pool_bytes`, the
    /// trainer leads a pool and offers it this much memory.
    pub fn start(
        member: &GenesisMember,
        dir: &Path,
        node: &[String],
        trainer: &[String],
        pool_bytes: Option<u64>,
    ) -> Result<Self, Failure> {
        let path = dir.display().to_string();
        let start = |log, wrapper: &[String], only: [&str; 2], more: &[String]| {
            let first = ["federation", "start", &path, only[0], only[1]];
            Process::start(dir.join(log), [wrapper, &first.map(String::from), more].concat())
        };
        let pool = pool_bytes.map_or_else(Vec::new, |bytes| {
            let words = ["pool", "start", "--listen=127.0.0.1:0", &memory_flag(bytes)];
            words.map(String::from).to_vec()
        });
        let only_trainer = ["--only=trainer", "--set=device.threads=1"];
        let listen = format!("--listen={}", member.addresses[0]);
        Ok(Self {
            name: member.name.clone(),
            id: member.key,
            dir: dir.to_owned(),
            node: start("node.log", &[], ["--only=node", &listen], node)?,
            trainer: start("trainer.log", &pool, only_trainer, trainer)?,
            machines: Vec::new(),
        })
    }

    /// The number of machines that run for its pool. `None` without their leader, the trainer.
    pub fn machines(&mut self) -> Option<usize> {
        self.trainer.is_running().then_some(1 + self.machines.len())
    }

    /// Starts a machine that joins its pool.
    pub fn add_machine(&mut self, memory_bytes: u64) -> Result<(), Failure> {
        let is_taken = |log: &Path| self.machines.iter().any(|machine| machine.log == log);
        let log = |number| self.dir.join(format!("machine-{number}.log"));
        let number = (2..usize::MAX).find(|&number| !is_taken(&log(number))).unwrap_or_default();
        let invitation = self.dir.join(STATE).join("pool/invitation").display().to_string();
        let first = ["join", &invitation, "--threads=1", "--set=device.kind=cpu"];
        let mut arguments = first.map(String::from).to_vec();
        arguments.extend([format!("--name={}-{number}", self.name), memory_flag(memory_bytes)]);
        self.machines.push(Process::start(log(number), arguments)?);
        Ok(())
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
                    report(&DemoEvent::ProcessRestarted { process: format!("{name}'s {role}") });
                }
                (None, Some(_)) if shows(&|node| node.is_removed(self.id)) => {}
                // A trainer exits normally at the end of the run, a node after SIGTERM.
                (None, Some(status)) if role == "node" || !status.success() => {
                    if has_failed(status) {
                        let why = process.last_words();
                        return Err(format!("{name}'s {role} failed ({status}); {why}").into());
                    }
                    process.restart_at = Some(Instant::now() + RESTART_DELAY);
                    report(&DemoEvent::ProcessLost { process: format!("{name}'s {role}"), status });
                }
                (None, Some(_)) if shows(&has_work) => {
                    *process = Process::start(process.log.clone(), process.arguments.clone())?;
                }
                _ => {}
            }
        }
        self.supervise_machines()
    }

    /// Forgets the machines that have ended. They are replaced when the pool needs their memory.
    fn supervise_machines(&mut self) -> Result<(), Failure> {
        if !self.trainer.is_running() {
            // A new leader has a new invitation.
            self.machines.clear();
        }
        let name = &self.name;
        for mut machine in self.machines.extract_if(.., |machine| !machine.is_running()) {
            let status = machine.child.wait()?;
            if has_failed(status) {
                let why = machine.last_words();
                return Err(format!("a machine of {name}'s pool failed ({status}); {why}").into());
            } else if !status.success() {
                let process = format!("a machine of {name}'s pool");
                report(&DemoEvent::ProcessLost { process, status });
            }
        }
        Ok(())
    }

    pub fn stop_all(members: Vec<Self>) {
        let processes = |it: Self| [it.trainer, it.node].into_iter().chain(it.machines);
        Process::stop_all(members.into_iter().flat_map(processes).collect());
    }
}

/// The flag with which a machine offers memory to a pool.
fn memory_flag(memory_bytes: u64) -> String {
    let mib = memory_bytes as f64 / f64::from(1 << 20);
    format!("--memory={mib}MiB")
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
