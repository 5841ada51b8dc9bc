//! `neuroshard train`.

use std::path::PathBuf;
use std::time::Instant;

use neuroshard_train::collective;
use neuroshard_train::train::Observer;

use super::output::Stdout;
use super::progress::{ProgressPrinter, SlowNotice};
use super::{CommandStatus, Failure, ranks, summary};
use crate::job::{Job, JobConfig, JobEvent, JobOptions, ResumeMode, StopSignal};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Run directory; overrides run.dir.
    #[arg(value_name = "RUN")]
    run: Option<PathBuf>,
    /// Config file. Default: a small model on synthetic stories.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Override a setting, such as train.steps=1000 or model.preset=tiny. Repeatable.
    /// docs/reference/configuration.md lists all settings.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    pub overrides: Vec<String>,
    /// Resume the run from its latest checkpoint, bitwise exactly. Settings that are not given keep
    /// the run's values. Fails if the directory holds no run.
    #[arg(long)]
    resume: bool,
    /// Resume if the directory holds a run, and start one otherwise. For job scripts.
    #[arg(long, conflicts_with = "resume")]
    resume_or_start: bool,
    /// Start a new run from the weights, optimizer state, step and data position of another run's
    /// latest checkpoint, or of a given checkpoint. Settings that are not given are inherited. If
    /// the new model is larger, it is grown; see docs/how-to/grow-a-model.md.
    #[arg(long, value_name = "RUN", conflicts_with = "resume")]
    from: Option<PathBuf>,
    /// Run this many ranks as threads of one process, for laptops and tests. Under mpirun or srun,
    /// each process is a rank and this flag is not needed.
    #[arg(long, value_name = "N")]
    pub ranks: Option<usize>,
    /// Write a receipt (hashes of the state) every 10 steps, so that anyone can verify the run with
    /// `neuroshard audit`. For another interval, use --set train.receipt_every=N.
    #[arg(long)]
    receipts: bool,
    #[cfg(feature = "federation")]
    #[command(flatten)]
    pub pool: super::federation::LeaderArgs,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard train runs/tiny --set model.preset=tiny --set train.steps=1000
  neuroshard train runs/tiny --resume
  neuroshard train runs/longer --from runs/tiny --set train.steps=2000
  neuroshard train runs/proved --receipts --set train.steps=200
  mpirun -np 8 neuroshard train --config run.toml
On Ctrl-C, SIGTERM or a closed terminal, the run writes a checkpoint and exits with code 85. A
second Ctrl-C exits at once. Use `nohup neuroshard train ...` to outlive the terminal.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let stop = StopSignal::with_signal_handlers()?;
    if collective::open_mpi_kill_timeout().is_some() {
        stop.add_open_mpi()?;
    }
    let begun = Instant::now();
    let config = args.job_config();
    #[cfg(feature = "federation")]
    if args.pool.is_pool()? {
        return lead_pool(args, &config, &stop, begun, out);
    }
    // Even a rank with invalid settings must meet the others; `Job::open` reports the error once.
    let dir = config.run_dir().unwrap_or_else(|_| PathBuf::from("."));
    ranks::run(args.ranks, &dir, out, |rank, out| {
        let options = JobOptions { rank: rank.clone(), stop: stop.clone(), started: Some(begun) };
        let opening = rank.is_rank_zero().then(|| SlowNotice::new(OPENING));
        let job = Job::open(&config, options)?;
        drop(opening);
        summary::print_start(&job, out)?;
        let mut printer = Printer::default();
        let outcome = job.train(|event| {
            if rank.is_rank_zero() {
                printer.print(event);
            }
        });
        drop(printer);
        let outcome = outcome?;
        if rank.is_rank_zero() {
            summary::print_end(&outcome, &dir, out)?;
        }
        rank.barrier()?;
        Ok(if outcome.is_finished() { CommandStatus::Done } else { CommandStatus::Stopped })
    })
}

/// Trains on a pool, whose key is kept beside the run.
#[cfg(feature = "federation")]
fn lead_pool(
    args: &Args,
    config: &JobConfig,
    stop: &StopSignal,
    begun: Instant,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let settings = config.resolve()?.config;
    let dir = settings.run.dir;
    let mut own = dir.components().as_path().as_os_str().to_owned();
    own.push(".pool");
    let leader = args.pool.start(own.as_ref(), settings.device, stop, out)?;
    let mut printer = Printer::default();
    let mut is_first = true;
    let outcome = leader.train(config, begun, |event| {
        if let JobEvent::Started(job) = event
            && std::mem::take(&mut is_first)
        {
            let _ = summary::print_start(job, out);
        }
        printer.print(event);
    });
    drop(printer);
    match outcome? {
        Some(outcome) if outcome.is_finished() => {
            return summary::print_end(&outcome, &dir, out).map(|()| CommandStatus::Done);
        }
        Some(outcome) => out.line(format_args!("wrote the checkpoint of step {}", outcome.step))?,
        None => {}
    }
    out.line(format_args!(
        "stopped by {}; the machines wait for the same command with --resume-or-start",
        stop.reasons()
    ))?;
    Ok(CommandStatus::Stopped)
}

impl Args {
    fn job_config(&self) -> JobConfig {
        let resume = match (self.resume, self.resume_or_start) {
            (true, _) => ResumeMode::Always,
            (false, true) => ResumeMode::IfPresent,
            (false, false) => ResumeMode::Never,
        };
        JobConfig {
            dir: self.run.clone(),
            data: Vec::new(),
            file: self.config.clone(),
            overrides: self.overrides.clone(),
            resume,
            from: self.from.clone(),
            receipts: self.receipts,
        }
    }
}

/// Prints the progress of a job to stderr.
#[derive(Default)]
struct Printer {
    progress: Option<ProgressPrinter>,
}

impl Printer {
    fn print(&mut self, event: JobEvent<'_>) {
        match (event, &mut self.progress) {
            (JobEvent::Started(job), progress) => *progress = Some(ProgressPrinter::new(job)),
            (JobEvent::Train(event), Some(progress)) => progress.observe(&event),
            (JobEvent::Train(_), None) => {}
        }
    }
}

const OPENING: &str = "opening the device and the data";
