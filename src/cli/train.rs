//! `neuroshard train`.

use std::path::PathBuf;
use std::time::Instant;

use neuroshard_train::collective;
use neuroshard_train::train::Observer;

use super::interrupt::ExitOnSignal;
use super::output::Stdout;
use super::progress::{ProgressPrinter, SlowNotice};
use super::run_args::RunArgs;
use super::{CommandStatus, Failure, ranks, summary};
use crate::job::{Job, JobEvent, JobOptions, ResumeMode, StopSignal};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    pub run: RunArgs,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard train book.txt
  neuroshard train books/ --out runs/larger --size 30m --tokens 20M
  neuroshard train --resume runs/larger
  neuroshard train --from runs/larger --out runs/longer --steps 500
  neuroshard train chats.jsonl --from HuggingFaceTB/SmolLM2-135M-Instruct --lora 16
  mpirun -np 8 neuroshard train --config run.toml

On Ctrl-C, SIGTERM or a closed terminal, the run writes a checkpoint and exits with code 85. A
second Ctrl-C exits at once. Use `nohup neuroshard train ...` to outlive the terminal.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let stop = StopSignal::with_signal_handlers()?;
    if collective::open_mpi_kill_timeout().is_some() {
        stop.add_open_mpi()?;
    }
    let begun = Instant::now();
    let config = match args.run.job_config() {
        Ok(config) => config,
        Err(error) => return super::exit_with_verdict(Err(error)),
    };
    // The job would find this out only after it has prepared the data.
    if args.run.lora.is_some() && config.from.is_none() && config.resume == ResumeMode::Never {
        return Err("--lora adapts a trained model; name it with --from MODEL".into());
    }
    // Even a rank with invalid settings must meet the others; `Job::open` reports the error once.
    let dir = config.run_dir().unwrap_or_else(|_| PathBuf::from("."));
    ranks::run(args.run.ranks(), &dir, out, |rank, out| {
        let options = JobOptions { rank: rank.clone(), stop: stop.clone(), started: Some(begun) };
        // Downloads and the preparation of data report their own progress.
        let is_silent = config.data.is_empty() && config.from.is_none();
        let opening = (rank.is_rank_zero() && is_silent).then(|| SlowNotice::new(OPENING));
        let is_first_thread = args.run.ranks().is_none() || rank.is_rank_zero();
        let interruptible = is_first_thread.then(|| ExitOnSignal::new(&stop));
        let job = Job::open(&config, options).map_err(|error| args.run.name_flags(error))?;
        drop((opening, interruptible));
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
pub fn lead_pool(
    args: &Args,
    pool: &super::federation::LeaderArgs,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    if args.run.ranks().is_some() {
        return Err("--ranks: a pool has one rank per machine; omit it".into());
    }
    let stop = &StopSignal::with_signal_handlers()?;
    let begun = Instant::now();
    let interruptible = ExitOnSignal::new(stop);
    let config = &args.run.job_config()?;
    let settings = crate::job::federation::PoolLeader::check_run(config)?;
    drop(interruptible);
    let dir = settings.run.dir;
    let mut own = dir.components().as_path().as_os_str().to_owned();
    own.push(".pool");
    let leader = pool.start(own.as_ref(), settings.device, stop, out)?;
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
            (JobEvent::Sample { step, text }, Some(progress)) => progress.sample(step, text),
            (_, None) => {}
        }
    }
}

const OPENING: &str = "opening the device and the data";
