//! Runs the trainer or the auditor job of a member, alone or beside its node.

use std::path::Path;
use std::sync::{Mutex, OnceLock};
use std::time::Instant;

use neuroshard_base::event::Notice;
use neuroshard_base::files;
use neuroshard_base::shell::quote;
use neuroshard_collective as collective;
use neuroshard_diloco::member::MemberAttack;
use neuroshard_node::{NodeStatus, access};
use neuroshard_train::{StopReasons, StopSignal, all_reduce_or};

use super::LeaderArgs;
use super::narrator::{Listener, Narration};
use super::train_report::{MemberPrinter, challenge_reminder};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::terminal::{ScreenLine, stop_cause};
use crate::cli::{CommandStatus, Failure, events, print_error, ranks};
use crate::config::RunConfig;
use crate::job;
use crate::job::federation::{
    FederatedTrainer, IdleLimit, MemberEnding, Node, NodeDir, TrainerConfig, TrainerRole,
};
use crate::job::{JobOptions, Rank};

/// A member's trainer or auditor job, and the ranks on which it runs.
#[derive(Clone)]
pub struct TrainerLaunch<'a> {
    pub config: TrainerConfig,
    /// The number of ranks that run as threads.
    pub ranks: Option<usize>,
    pub cheat: Option<MemberAttack>,
    /// The pool that it leads.
    pub pool: Option<&'a LeaderArgs>,
}

impl TrainerLaunch<'_> {
    /// An honest trainer on one rank.
    pub fn new(config: TrainerConfig) -> Self {
        Self { config, ranks: None, cheat: None, pool: None }
    }

    /// Trains beside the member's `node`, until a stop request or the end of the membership.
    pub fn run_beside(
        mut self,
        node: Node,
        stop: &StopSignal,
        out: &mut Stdout,
    ) -> Result<CommandStatus, Failure> {
        self.config.idle = IdleLimit::Unlimited;
        let dir = self.config.dir.path().display().to_string();
        let started = Instant::now();
        let mut last = None;
        let mut is_done = false;
        let train = |role, stop: &StopSignal| -> Result<_, Failure> {
            let ending = self.train_as(role, stop, started)?;
            last = Some(ending);
            if !is_done && role == TrainerRole::Trainer && ending == MemberEnding::Finished {
                is_done = true;
                let chat = command_line(["chat", &dir]);
                events::report(&Notice::success("training is done").suggest("try the model", chat));
            }
            Ok(ending)
        };
        let report = |failure: &Failure, next: &str| print_error(failure, &[next]);
        let narration = Narration::start(&self.config.dir, Listener::Member, stop);
        node.0.run_with(stop, self.config.role, train, report)?;
        drop(narration);
        let (reasons, status) = match last {
            _ if stop.is_requested() => (stop.reasons(), CommandStatus::Done),
            Some(MemberEnding::Stopped(by)) if by.contains(StopReasons::TIME_LIMIT) => {
                (by, CommandStatus::Stopped)
            }
            _ => return Ok(CommandStatus::Done),
        };
        let pool = self.pool.map_or(&[][..], |_| &["pool", "start"]);
        let start = start_command(pool, &dir, self.config.private_text.as_deref());
        print_stop(&self.config.dir, reasons, start, out);
        Ok(status)
    }

    /// Trains or audits in this `role`, until the trainer ends.
    fn train_as(
        &self,
        role: TrainerRole,
        stop: &StopSignal,
        started: Instant,
    ) -> Result<MemberEnding, Failure> {
        let out = &mut Stdout::new();
        let launch = Self { config: TrainerConfig { role, ..self.config.clone() }, ..*self };
        if let Some(pool) = self.pool {
            let (job, mut printer) = launch.open(Rank::default(), stop, started)?;
            // In either role it leads the trainer's pool, which the machines have joined.
            return self.lead(pool, &job, &mut printer, stop, out);
        }
        let ending = OnceLock::new();
        ranks::run(self.ranks, &launch.config.rendezvous_dir(), out, |rank, _| {
            let (job, mut printer) = launch.open(rank.clone(), stop, started)?;
            _ = ending.set(job.train(|event| printer.print(event))?);
            rank.barrier()?;
            Ok(CommandStatus::Done)
        })?;
        Ok(ending.into_inner().ok_or("the trainer has failed; see above")?)
    }

    fn open(
        &self,
        rank: Rank,
        stop: &StopSignal,
        started: Instant,
    ) -> Result<(FederatedTrainer, MemberPrinter<'_>), job::Error> {
        let is_rank_zero = rank.is_rank_zero();
        let options = JobOptions { rank, stop: stop.clone(), started: Some(started) };
        let mut job = FederatedTrainer::open(&self.config, options)?;
        job.run.attack = self.cheat;
        let printer =
            MemberPrinter::new(self.config.dir.path(), job.run.genesis.clone(), is_rank_zero);
        Ok((job, printer))
    }

    /// Trains as the leader of a pool.
    fn lead(
        &self,
        pool: &LeaderArgs,
        job: &FederatedTrainer,
        printer: &mut MemberPrinter<'_>,
        stop: &StopSignal,
        out: &mut Stdout,
    ) -> Result<MemberEnding, Failure> {
        let device = job.run.config.device.clone();
        let leader = pool.start(&self.config.rendezvous_dir().join("pool"), device, stop, out)?;
        Ok(leader.train_member(&job.run, &mut |event| printer.print(event))?)
    }

    /// Trains or audits for a node that runs in another process.
    pub fn run_alone(&self, stop: &StopSignal, out: &mut Stdout) -> Result<CommandStatus, Failure> {
        if collective::open_mpi_kill_timeout().is_some() {
            stop.add_open_mpi()?;
        }
        let started = Instant::now();
        let dir = self.config.dir.path();
        // The ranks and a pool create files before the job is opened.
        access::share_trainer_files(dir);
        let own = self.config.rendezvous_dir();
        files::reject_link(&own).map_err(files::Error::new("use", &own))?;
        let narration =
            Mutex::new(Some(Narration::start(&self.config.dir, Listener::Trainer, stop)));
        // Its summary comes before the last lines.
        let end_narration = || drop(narration.lock().map(|mut narration| narration.take()));
        let gave_up = self.config.wait_for_node(stop, || print_waiting(dir));
        let is_idle = gave_up == Some(MemberEnding::Idle);
        if let Some(pool) = self.pool.filter(|_| !is_idle && !stop.is_requested()) {
            let (job, mut printer) = self.open(Rank::default(), stop, started)?;
            let ending = self.lead(pool, &job, &mut printer, stop, out)?;
            end_narration();
            return Ok(self.conclude(ending, &printer, started, out));
        }
        ranks::run_until(Some(stop), self.ranks, &own, out, |rank, out| {
            let world = rank.world.as_ref();
            let is_stopped = !stop.reasons().gather(world).map_err(job::Error::from)?.is_empty();
            let is_idle = all_reduce_or(world, is_idle.into()).map_err(job::Error::from)? > 0;
            if is_stopped || is_idle {
                // The node has never started, so there is nothing to read.
                if is_idle {
                    _ = out.line(IDLE);
                }
                rank.barrier()?;
                return Ok(CommandStatus::Stopped);
            }
            let (job, mut printer) = self.open(rank.clone(), stop, started)?;
            let ending = job.train(|event| printer.print(event))?;
            end_narration();
            let status = self.conclude(ending, &printer, started, out);
            rank.barrier()?;
            Ok(status)
        })
    }

    /// Prints how the trainer has ended, and how it has used its time.
    fn conclude(
        &self,
        ending: MemberEnding,
        printer: &MemberPrinter,
        started: Instant,
        out: &mut Stdout,
    ) -> CommandStatus {
        let (line, status) = match ending {
            MemberEnding::Finished if self.config.role == TrainerRole::Auditor => {
                let done = printer.audits;
                let failed = printer.failed_audits;
                let status = if failed > 0 { CommandStatus::Failed } else { CommandStatus::Done };
                (format!("No audit is left for this job: {done} done, {failed} failed."), status)
            }
            MemberEnding::Finished => {
                ("The federation's last step is done.".into(), CommandStatus::Done)
            }
            MemberEnding::NoMember => {
                let line =
                    "This is no longer a member of the federation. The node has reported why.";
                (line.into(), CommandStatus::Done)
            }
            MemberEnding::Stopped(by) => {
                let line = format!("Stopped by {}. The same command continues.", stop_cause(by));
                (line, CommandStatus::Stopped)
            }
            MemberEnding::Idle => (IDLE.into(), CommandStatus::Stopped),
        };
        let mut lines = vec![ScreenLine::Blank, ScreenLine::Heading(line)];
        lines.push(printer.usage(started.elapsed()));
        if ending == MemberEnding::Finished
            && let Some(status) = NodeStatus::read(self.config.dir.path())
        {
            lines.push(ScreenLine::field("checked", status.replayed_text()));
        }
        lines.extend(challenge_reminder(&self.config.dir, None));
        _ = out.show(&lines);
        status
    }
}

/// The command that starts the member in `dir`, after the words of its `pool`.
pub fn start_command(pool: &[&str], dir: &str, private_text: Option<&Path>) -> String {
    let text = private_text.map(|text| format!("--private-text={}", text.display()));
    command_line([pool, &["federation", "start", dir], text.as_deref().as_slice()].concat())
}

/// Says that the member in `dir` has stopped, and that `start` continues it.
pub fn print_stop(dir: &NodeDir, reasons: StopReasons, start: String, out: &mut Stdout) {
    let heading = ScreenLine::Heading(format!("Stopped by {}.", stop_cause(reasons)));
    _ = out.show(&[ScreenLine::Blank, heading]);
    _ = out.show(&challenge_reminder(dir, Some(&start)));
    let chat = command_line(["chat", &dir.path().display().to_string()]);
    _ = next_commands(out, &[("continue", start), ("try the model", chat)]);
}

/// The settings with which a trainer would start for the node in `dir`.
pub fn member_config(dir: &Path, overrides: &[String]) -> Result<RunConfig, Failure> {
    let dir = NodeDir::new(dir);
    let config = TrainerConfig { overrides: overrides.to_vec(), ..TrainerConfig::new(&dir) };
    Ok(config.checked_settings()?)
}

/// Every process of a job waits, and the first one reports it.
fn print_waiting(dir: &Path) {
    if collective::is_rank_zero() {
        let dir = quote(dir);
        let notice = Notice::info(format!("waiting for the node of {dir} to join its federation"));
        let join = format!("neuroshard join FILE --dir {dir}");
        events::report(&notice.suggest("if it is not running", join));
    }
}

/// slurm/train.sbatch looks for the first word.
const IDLE: &str = "idle: nothing to train or audit for too long (--idle); start again later";
