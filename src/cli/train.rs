//! `neuroshard train`.

use std::path::{Path, PathBuf};
use std::time::Instant;

use neuroshard_train::collective;
use neuroshard_train::train::Observer;

use super::interrupt::ExitOnSignal;
use super::live_run::{self, LiveRun};
use super::output::Stdout;
use super::progress::{ProgressPrinter, SlowNotice};
use super::run_args::RunArgs;
use super::{CommandStatus, Failure, ranks, summary, terminal};
use crate::job::{Job, JobEvent, JobOptions, JobOutcome, ResumeMode, StopSignal};
use crate::report::LivePage;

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
        if rank.is_rank_zero() {
            print_start(&job, out)?;
        }
        let mut printer = Printer::new(&stop, begun);
        let mut page = LivePage::default();
        let outcome = job.train(|event| {
            if rank.is_rank_zero() {
                page.observe(event);
                printer.print(event);
            }
        });
        printer.close();
        page.finish(outcome.as_ref().map(Some));
        let outcome = outcome?;
        if rank.is_rank_zero() {
            printer.print_end(&outcome, &dir, out)?;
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
    let mut printer = Printer::new(stop, begun);
    let mut is_first = true;
    let mut page = LivePage::default();
    let outcome = leader.train(config, begun, |event| {
        page.observe(event);
        if let JobEvent::Started(job) = event
            && std::mem::take(&mut is_first)
        {
            let _ = print_start(job, out);
        }
        printer.print(event);
    });
    printer.close();
    page.finish(outcome.as_ref().map(Option::as_ref));
    match outcome? {
        Some(outcome) if outcome.is_finished() => {
            return printer.print_end(&outcome, &dir, out).map(|()| CommandStatus::Done);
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

fn print_start(job: &Job, out: &mut Stdout) -> Result<(), Failure> {
    if terminal::is_live() { live_run::show_opening(job) } else { summary::print_start(job, out) }
}

/// Prints the progress of a job to stderr: live if that is a terminal, and otherwise as a log.
struct Printer<'a> {
    stop: &'a StopSignal,
    begun: Instant,
    live: Option<LiveRun>,
    log: Option<ProgressPrinter>,
    /// It outlasts the formations of a pool.
    first_loss: Option<f64>,
}

impl<'a> Printer<'a> {
    fn new(stop: &'a StopSignal, begun: Instant) -> Self {
        Self { stop, begun, live: None, log: None, first_loss: None }
    }

    fn print(&mut self, event: JobEvent<'_>) {
        match (event, &mut self.live, &mut self.log) {
            (JobEvent::Started(job), ..) if terminal::has_status_line() => {
                self.close();
                self.live = Some(LiveRun::new(job, self.stop, self.first_loss));
            }
            (JobEvent::Started(job), _, log) => *log = Some(ProgressPrinter::new(job)),
            (JobEvent::Train(event), Some(live), _) => live.observe(&event),
            (JobEvent::Train(event), _, Some(log)) => log.observe(&event),
            (JobEvent::Sample { step, text }, Some(live), _) => live.sample(step, text),
            (JobEvent::Sample { step, text }, _, Some(log)) => log.sample(step, text),
            (_, None, None) => {}
        }
    }

    /// Ends the status line, and the notice of a slow start.
    fn close(&mut self) {
        self.log = None;
        if let Some(live) = self.live.take() {
            self.first_loss = live.first_loss;
        }
    }

    fn print_end(&self, outcome: &JobOutcome, dir: &Path, out: &mut Stdout) -> Result<(), Failure> {
        if terminal::is_live() {
            live_run::show_ending(outcome, dir, self.first_loss, self.begun.elapsed(), out)
        } else {
            summary::print_end(outcome, dir, out)
        }
    }
}

const OPENING: &str = "opening the device and the data";
