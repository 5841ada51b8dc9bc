//! Runs `neuroshard train` as a user would: in a process of its own, from its start to its exit.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, io};

use neuroshard_base::files::ScratchDir;
use neuroshard_data::worker;
use neuroshard_data::worker::{Worker, WorkerRole};
use neuroshard_kernels::backend::cuda::modules;

use super::worker::{TaskError, explain_death};

/// What a run has printed.
pub struct TrainOutput {
    pub state_hash: String,
    /// How its ranks have exchanged gradients, if it had several.
    pub link: Option<String>,
}

/// Trains on the built-in stories in a temporary directory. `settings` are separated by spaces.
pub fn train(ranks: usize, settings: &str, deadline: Instant) -> Result<TrainOutput, TaskError> {
    if Instant::now() >= deadline {
        return Err(TaskError::Interrupted("there is no time left".to_owned()));
    }
    let cannot_run = |error: io::Error| TaskError::Interrupted(format!("cannot run: {error}"));
    let dir = ScratchDir::create().map_err(|error| cannot_run(io::Error::other(error)))?;
    let log = dir.path().join("log");
    let mut command = TRAIN_WORKER.command().ok_or(cannot_run(io::ErrorKind::NotFound.into()))?;
    command.current_dir(dir.path()).stderr(File::create(&log).map_err(cannot_run)?);
    // The variable may have a relative path.
    command.envs(modules::folder().map(|dir| (modules::FOLDER_VARIABLE, dir)));
    command.args(["train", "--out=run"]).args((ranks > 1).then(|| format!("--ranks={ranks}")));
    command.args(settings.split_whitespace().map(|setting| format!("--set={setting}")));
    let mut process = Worker::start(command, None).map_err(cannot_run)?;
    let hangs_at = Instant::now() + TIME_LIMIT;
    let mut status = None;
    while status.is_none() && Instant::now() < hangs_at.min(deadline) {
        status = process.exit_status();
    }

    let text = String::from_utf8_lossy(&fs::read(log).map_err(cannot_run)?).into_owned();
    let after = |label| text.lines().find_map(|line| Some(line.split_once(label)?.1.trim()));
    let state_hash = after("state hash ").map(str::to_owned);
    let part = if state_hash.is_some() { "the exit of `train`" } else { "`train`" };
    match (status, state_hash, after("error: ")) {
        (Some(status), Some(state_hash), _) if status.success() => {
            let cause = after("without NCCL, ").and_then(|warning| warning.split_once(". "));
            let cause = cause.map(|(_, cause)| format!(" ({cause})")).unwrap_or_default();
            let link = after("; gradients ").map(|link| without_home(&format!("{link}{cause}")));
            Ok(TrainOutput { state_hash, link })
        }
        (Some(status), _, Some(error)) if status.code().is_some() => {
            Err(TaskError::Failed(without_home(error)))
        }
        (Some(_), ..) => Err(explain_death(&mut process, part)),
        (None, ..) if deadline < hangs_at => {
            Err(TaskError::Interrupted(format!("the time ran out during {part}")))
        }
        (None, ..) => Err(TaskError::Hung(part.to_owned())),
    }
}

/// The report must not name the user.
pub fn without_home(text: &str) -> String {
    let home = env::var("HOME").ok().filter(|home| home.len() > 1);
    home.map_or_else(|| text.to_owned(), |home| text.replace(&home, "~"))
}

/// Becomes the command in its arguments, so that a run that hangs does not outlive `doctor`.
fn run_train_worker() -> io::Result<()> {
    worker::die_with_parent();
    let mut command = Command::new(env::current_exe()?);
    Err(command.args(env::args_os().skip(2)).stdout(io::stderr()).exec())
}

pub const TRAIN_WORKER: WorkerRole =
    WorkerRole { argument: "--train-worker", main: run_train_worker };
/// A run takes seconds, and some more if it connects GPUs or tests another model of GPU.
const TIME_LIMIT: Duration = Duration::from_secs(150);
