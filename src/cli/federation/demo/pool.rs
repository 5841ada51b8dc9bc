//! `demo --pool`: this process leads a pool with `--grow`, and starts its machines one by one.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;

use neuroshard_base::files;
use neuroshard_base::json_lines::LineCursor;
use neuroshard_base::metrics::{MetricsRecord, RunDir};
use neuroshard_pool::network::NETWORK_BYTES;
use neuroshard_run::config::{GivenSettings, Hardware};
use neuroshard_run::hub;
use neuroshard_run::job::plan_without_data;
use neuroshard_train::parallel::{RankMemory, RankPosition};

use super::POLL_PERIOD;
use super::member::Process;
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::terminal::ScreenLine;
use crate::cli::{CommandStatus, Failure, dispatch, parse};

/// Runs the demo in `dir`, or resumes it. `overrides` are settings of its run.
pub fn run(dir: &Path, overrides: &[String], out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let file = dir.join("pool.toml");
    if files::is_occupied(dir)? && !files::exists(&file) {
        return Err(format!("{} has other files; name a new --dir", dir.display()).into());
    }
    files::create_dir(dir, 0o777)?;
    files::replace(&file, include_bytes!("pool.toml"))?;
    let memory = format!("--memory={}KiB", machine_bytes(&file, overrides)?.div_ceil(1024));
    let [file, run, export] =
        [file, dir.join(RUN), dir.join("export")].map(|path| path.display().to_string());
    let mut words = vec!["neuroshard", "pool", "start", "--grow", "--listen=127.0.0.1:0", &memory];
    words.extend(["train", "--out", &run, "--config", &file]);
    words.extend(overrides.iter().flat_map(|set| ["--set", set]));
    let Ok(leader) = parse(&Vec::from_iter(words.iter().map(Into::into))) else {
        return Ok(CommandStatus::Unusable);
    };
    out.show(&[
        ScreenLine::Heading(OPENING.to_owned()),
        ScreenLine::remedy("the leader runs", command_line(&words[1..])),
    ])?;
    // That of an earlier start has another port.
    files::remove_file(&dir.join(INVITATION))?;
    let status = thread::scope(|scope| {
        let (leading, ended) = mpsc::channel();
        let machines = scope.spawn(|| start_machines(dir, &memory, ended));
        let status = dispatch(leader.command, out);
        drop(leading);
        machines.join().map_err(|_| "the machines could not be started")?.and(status)
    })?;
    if status == CommandStatus::Done {
        let audit = ("audit every size", command_line(["audit", &hub::as_path(&export)]));
        next_commands(out, &[("export it", command_line(["export", &run, &export])), audit])?;
    }
    Ok(status)
}

/// Just enough memory to train the first model alone.
fn machine_bytes(file: &Path, overrides: &[String]) -> Result<u64, Failure> {
    let hardware = Hardware { is_pool: true, ..Hardware::default() };
    let config = GivenSettings::load(Some(file), overrides)?.preview(hardware)?.config;
    let job = plan_without_data(&config)?.job_shape();
    Ok(RankMemory::predict(&job, &RankPosition::single_rank(&job.dims)).total() + NETWORK_BYTES)
}

/// Starts each machine once the run has reached its point, and stops them all when it has `ended`.
fn start_machines(dir: &Path, memory: &str, ended: mpsc::Receiver<()>) -> Result<(), Failure> {
    let invitation = dir.join(INVITATION);
    let metrics = RunDir::new(&dir.join(RUN)).metrics();
    let mut cursor = LineCursor::default();
    let mut reached = Progress { growths: 0, steps: 0 };
    let mut machines = Vec::new();
    while ended.recv_timeout(POLL_PERIOD) == Err(RecvTimeoutError::Timeout) {
        // The run may not have begun.
        _ = cursor.read_new(&metrics, |record| match record {
            MetricsRecord::Step(step) if step.grown_to.is_some() => {
                reached = Progress { growths: reached.growths + 1, steps: 1 };
            }
            MetricsRecord::Step(_) => reached.steps += 1,
            _ => {}
        });
        if let Some((name, due)) = MACHINES.get(machines.len())
            && reached >= *due
            && files::exists(&invitation)
        {
            let invitation = invitation.to_string_lossy();
            let words = ["join", &invitation, "--name", name, memory, "--threads=1", ON_CPU];
            let log = dir.join(format!("{name}.log"));
            machines.push(Process::start(log, words.map(String::from).into())?);
        }
    }
    Process::stop_all(machines);
    Ok(())
}

/// How often a run has grown, and its steps since then.
#[derive(PartialEq, PartialOrd)]
struct Progress {
    growths: usize,
    steps: u64,
}

/// Each with the point at which it joins. The first is only a reserve.
const MACHINES: [(&str, Progress); 3] = [
    ("anna", Progress { growths: 0, steps: 100 }),
    ("ben", Progress { growths: 0, steps: 200 }),
    ("clara", Progress { growths: 1, steps: 200 }),
];
const OPENING: &str = "A pool begins with one small machine. More join, and the model grows.";
const RUN: &str = "run";
const INVITATION: &str = "run.pool/invitation";
const ON_CPU: &str = "--set=device.kind=cpu";
