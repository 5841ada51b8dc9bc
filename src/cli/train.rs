//! `neuroshard train`.

use std::path::{Path, PathBuf};
use std::time::Instant;

use neuroshard_base::metrics::StepRecord;
use neuroshard_collective as collective;
use neuroshard_run::job::{Job, JobEvent};
use neuroshard_train::TrainEvent;
use neuroshard_view::report::LivePage;

use super::interrupt::ExitOnSignal;
use super::job_args::request;
use super::output::Stdout;
use super::progress::{JobProgress, SlowNotice};
use super::run_args::RunArgs;
use super::terminal::ScreenLine;
use super::{CommandStatus, Failure, dataset_report, events, ranks, summary};
use crate::job::{JobOptions, JobOutcome, StopSignal};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    pub run: RunArgs,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard train book.txt
  neuroshard train books/ --out runs/small --size 1m --epochs 2
  neuroshard train --resume runs/small
  neuroshard train --from runs/small --out runs/longer --epochs 1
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
    // Even a rank with invalid settings must meet the others; `Job::open` reports the error once.
    let dir = config.run_dir().unwrap_or_else(|_| PathBuf::from("."));
    ranks::run_until(Some(&stop), args.run.ranks, &dir, out, |rank, out| {
        let options = JobOptions { rank: rank.clone(), stop: stop.clone(), started: Some(begun) };
        // Downloads and the preparation of data report their own progress.
        let is_silent = config.data.is_empty() && config.from.is_none();
        let opening = (rank.is_rank_zero() && is_silent).then(|| SlowNotice::new(OPENING));
        let is_first_thread = args.run.ranks.is_none() || rank.is_rank_zero();
        let interruptible = is_first_thread.then(|| ExitOnSignal::new(&stop));
        let job = Job::open_with(&config, request, options)?;
        drop((opening, interruptible));
        if rank.is_rank_zero() {
            print_opening(&job, out)?;
        }
        let mut printer = Printer::new(&stop, begun);
        let mut page = LivePage::default();
        let outcome = job.train(|event| {
            if rank.is_rank_zero() {
                page.observe(event);
                printer.print(event);
            }
        });
        printer.progress = None;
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
    config: &crate::job::JobConfig,
    pool: &super::federation::LeaderArgs,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    if args.run.ranks.is_some() {
        return Err("--ranks: a pool has one rank per machine; omit it".into());
    }
    let stop = &StopSignal::with_signal_handlers()?;
    let begun = Instant::now();
    let interruptible = ExitOnSignal::new(stop);
    let job = neuroshard_pool::PoolLeader::resolve(&request(config)?)?;
    drop(interruptible);
    let dir = job.config.run.dir.clone();
    // Its machines have left, so a leader would wait for them forever.
    if job.is_finished() {
        out.line(format_args!("{} has finished", dir.display()))?;
        return Ok(CommandStatus::Done);
    }
    let mut own = dir.components().as_path().as_os_str().to_owned();
    own.push(".pool");
    let leader = pool.start(own.as_ref(), job.config.device.clone(), stop, out)?;
    let mut printer = Printer::new(stop, begun);
    let mut is_first = true;
    let mut page = LivePage::default();
    let outcome = leader.train(job, begun, |event| {
        page.observe(event);
        if let JobEvent::Started(job) = event
            && std::mem::take(&mut is_first)
        {
            _ = print_opening(job, out);
        }
        printer.print(event);
    });
    printer.progress = None;
    page.finish(outcome.as_ref().map(Option::as_ref));
    match outcome? {
        Some(outcome) if outcome.is_finished() => {
            return printer.print_end(&outcome, &dir, out).map(|()| CommandStatus::Done);
        }
        Some(outcome) => out.line(format_args!("wrote the checkpoint of step {}", outcome.step))?,
        None => {}
    }
    let flag = if config.grow { "" } else { " with --resume-or-start" };
    let reasons = stop.reasons();
    out.line(format_args!("stopped by {reasons}; the machines wait for the same command{flag}"))?;
    Ok(CommandStatus::Stopped)
}

fn print_opening(job: &Job, out: &mut Stdout) -> Result<(), Failure> {
    dataset_report::print_all(job.dataset_reports(), out)?;
    out.show(&summary::opening(job)?)
}

/// Prints the events of a run to stderr, and then its ending.
struct Printer<'a> {
    stop: &'a StopSignal,
    begun: Instant,
    /// That of the current job. A pool starts another whenever its machines change.
    progress: Option<JobProgress>,
    /// The first step of this process.
    first_step: Option<StepRecord>,
}

impl<'a> Printer<'a> {
    fn new(stop: &'a StopSignal, begun: Instant) -> Self {
        Self { stop, begun, progress: None, first_step: None }
    }

    fn print(&mut self, event: JobEvent<'_>) {
        match event {
            JobEvent::Started(job) => {
                let progress = self.progress.insert(JobProgress::new(job, self.stop));
                // The first job has shown that sample.
                progress.sample_dir.take_if(|_| self.first_step.is_some());
            }
            JobEvent::Train(event) => {
                if let TrainEvent::Step(record) = event {
                    self.first_step.get_or_insert(*record);
                }
                if let Some(progress) = &mut self.progress {
                    progress.observe(&event);
                }
            }
            JobEvent::Sample { step, text } => {
                events::show(&[summary::sample_after(step, text), ScreenLine::Blank]);
            }
            _ => {}
        }
    }

    fn print_end(&self, outcome: &JobOutcome, dir: &Path, out: &mut Stdout) -> Result<(), Failure> {
        summary::print_ending(outcome, dir, self.first_step, self.begun.elapsed(), out)
    }
}

const OPENING: &str = "opening the device and the data";
