//! Runs tasks on a GPU with a time limit.
//!
//! The only way to stop a kernel that hangs, or to recover from one that faults, is to end its
//! process. So tasks run in a [`Worker`], which reads one [`GpuTask`] per line
//! and answers with [`Message`]s. It never joins the other ranks, and exits with its parent.
//!
//! An executable that does not call `run_worker` uses a thread instead. That still turns a hang
//! into an error, but the GPU stays blocked, so no other kernel can be tried.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::panic::{self, AssertUnwindSafe};
use std::process::Stdio;
use std::time::{Duration, Instant};

use neuroshard_base::timeout::outage_limit;
use neuroshard_data::worker;
use neuroshard_data::worker::{Worker, WorkerRole};
use neuroshard_kernels::backend;
use rustix::process::Signal;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::tasks::{GpuTask, TaskRunner};

/// Why a task has no result.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum TaskError {
    /// The kernels are not to blame: there is no GPU, memory or time, or the worker was killed.
    #[error("{0}")]
    Interrupted(String),
    /// A kernel or the driver has reported an error, or has crashed the worker.
    #[error("{0}")]
    Failed(String),
    /// This part of the task did not finish within its time limit.
    #[error("{0} hangs")]
    Hung(String),
}

/// What a worker tells its parent.
#[derive(Debug, Serialize, Deserialize)]
enum Message {
    /// A part of the task begins, and with it a new time limit.
    Begins(String),
    Done(Result<serde_json::Value, TaskError>),
}

/// A worker for one GPU. It starts on demand, and again after every failure.
pub struct GpuWorker {
    device: backend::Config,
    deadline: Option<Instant>,
    running: Option<Worker>,
    /// Whether a thread of this process waits for a kernel that hangs.
    is_blocked: bool,
}

impl GpuWorker {
    /// A worker for the GPU of `device`. No task lasts beyond `deadline`.
    pub fn new(device: &backend::Config, deadline: Option<Instant>) -> Self {
        // Tasks bring their own launch parameters.
        let device = backend::Config { tuning: None, ..device.clone() };
        Self { device, deadline, running: None, is_blocked: false }
    }

    /// Leaves the GPU to other processes until the next task.
    pub fn stop(&mut self) {
        self.running = None;
    }

    /// Runs `task`, whose result must be a `T`.
    pub fn run<T: DeserializeOwned>(&mut self, task: GpuTask) -> Result<T, TaskError> {
        if self.is_blocked {
            return Err(TaskError::Interrupted(BLOCKED.to_owned()));
        }
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(TaskError::Interrupted("there is no time left".to_owned()));
        }
        // Opening the GPU may compile all kernels, if it is newer than their machine code.
        let may_open = self.running.is_none() || matches!(task, GpuTask::Open);
        let mut worker = self.running.take().map_or_else(start, Ok).map_err(|error| {
            TaskError::Interrupted(format!("cannot start a worker for the GPU: {error}"))
        })?;
        let request = serde_json::to_string(&(&self.device, task))
            .map_err(|error| TaskError::Interrupted(format!("cannot send the task: {error}")))?;
        // If the worker has died, the wait says so.
        _ = worker.send(&request);
        // It also reads the program and the driver, perhaps from a file server.
        let first_limit = if may_open { START_LIMIT + outage_limit() } else { PART_LIMIT };
        let result = wait(&mut worker, first_limit, self.deadline);
        match &result {
            Ok(_) => self.running = Some(worker),
            Err(TaskError::Hung(_)) => self.is_blocked = GPU_WORKER.command().is_none(),
            Err(_) => {}
        }
        serde_json::from_value(result?)
            .map_err(|error| TaskError::Failed(format!("the worker's answer is invalid: {error}")))
    }
}

fn start() -> io::Result<Worker> {
    let Some(mut command) = GPU_WORKER.command() else {
        return Worker::start_thread(|socket| _ = serve(&socket, &socket));
    };
    // A driver may explain its failure there.
    command.stderr(Stdio::inherit());
    Worker::start(command, None)
}

/// Waits for the end of a task, whose first part must begin within `limit`.
fn wait(
    worker: &mut Worker,
    mut limit: Duration,
    deadline: Option<Instant>,
) -> Result<serde_json::Value, TaskError> {
    let mut part = "starting the GPU".to_owned();
    loop {
        let hangs_at = Instant::now() + limit;
        let earlier = deadline.filter(|deadline| *deadline < hangs_at);
        match worker.receive(earlier.or(Some(hangs_at))) {
            Ok(Message::Begins(next)) => part = next,
            Ok(Message::Done(result)) => return result,
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                return Err(explain_death(worker, &part));
            }
            Err(_) if earlier.is_some() => {
                return Err(TaskError::Interrupted(format!("the time ran out during {part}")));
            }
            Err(_) => return Err(TaskError::Hung(part)),
        }
        limit = PART_LIMIT;
    }
}

/// Why a worker has ended during `part` of its task.
pub fn explain_death(worker: &mut Worker, part: &str) -> TaskError {
    let crashes = [Signal::SEGV, Signal::BUS, Signal::ILL, Signal::FPE, Signal::ABORT];
    let is_crash = |signal| crashes.iter().any(|crash| crash.as_raw() == signal);
    match worker.exit_status() {
        Some(status) if status.signal().is_some_and(|signal| !is_crash(signal)) => {
            TaskError::Interrupted(format!("the worker was killed during {part} ({status})"))
        }
        Some(status) => TaskError::Failed(format!("{part} crashes the process ({status})")),
        None => TaskError::Failed(format!("{part} crashes the worker")),
    }
}

fn run_gpu_worker() -> io::Result<()> {
    worker::die_with_parent();
    // This fails if the parent has died before that.
    writeln!(io::stdout())?;
    serve(io::stdin(), &io::stdout())
}

/// Answers requests until there are no more.
fn serve(input: impl Read, output: impl Write + Copy) -> io::Result<()> {
    let begin = |part: String| _ = worker::reply(output, &Message::Begins(part));
    let mut runner = TaskRunner::new(&begin);
    for line in BufReader::new(input).lines() {
        let (device, task): (backend::Config, GpuTask) = serde_json::from_str(&line?)?;
        let result = panic::catch_unwind(AssertUnwindSafe(|| runner.run(&device, task)));
        let result = result.unwrap_or_else(|payload| {
            let text = payload.downcast_ref::<String>().map(String::as_str);
            let text = text.or(payload.downcast_ref::<&str>().copied()).unwrap_or_default();
            Err(TaskError::Failed(format!("panic: {text}")))
        });
        if result.is_err() {
            // A context that has failed is reset only when its last user releases it.
            runner = TaskRunner::new(&begin);
        }
        worker::reply(output, &Message::Done(result))?;
    }
    Ok(())
}

pub const GPU_WORKER: WorkerRole = WorkerRole { argument: "--gpu-worker", main: run_gpu_worker };
/// For a part of a task: a case of the self-test takes at most a few seconds, as does a step.
const PART_LIMIT: Duration = Duration::from_secs(60);
const START_LIMIT: Duration = Duration::from_secs(240);
const BLOCKED: &str = "a kernel that hangs blocks the GPU until this process ends. To fall back \
                       to simpler kernels, call `neuroshard::job::run_worker` first in `main`";

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn wait_for(script: &str, limit: Duration, deadline: Option<Instant>) -> TaskError {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        wait(&mut Worker::start(command, None).unwrap(), limit, deadline).unwrap_err()
    }

    #[test]
    fn only_hangs_and_crashes_count_against_the_kernels() {
        let silent = "exec sleep 600";
        let error = wait_for(silent, Duration::from_millis(1), None);
        assert!(matches!(error, TaskError::Hung(_)), "{error}");
        let error = wait_for(silent, START_LIMIT, Some(Instant::now()));
        assert!(matches!(error, TaskError::Interrupted(_)), "{error}");
        let error = wait_for("kill -KILL $$", START_LIMIT, None);
        assert!(matches!(error, TaskError::Interrupted(_)), "{error}");
        let error = wait_for(r#"echo noise; echo '{"Begins":"rope"}'; exit 3"#, START_LIMIT, None);
        assert!(matches!(&error, TaskError::Failed(text) if text.starts_with("rope crashes")));
    }
}
