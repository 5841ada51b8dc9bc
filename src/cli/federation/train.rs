//! `neuroshard train --node`: the trainer or the auditor job of a federation member.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use neuroshard_base::shell::quote;
use neuroshard_diloco::member::MemberAttack;
use neuroshard_node::node::access;
use neuroshard_train::collective;
use neuroshard_train::train::{StopSignal, all_reduce_or};

use super::train_report::MemberPrinter;
use crate::cli::output::Stdout;
use crate::cli::train::Args;
use crate::cli::{CommandStatus, Failure, ranks};
use crate::config::RunConfig;
use crate::job;
use crate::job::federation::{
    FederatedTrainer, IdleLimit, MemberEnding, NodeDir, TrainerConfig, TrainerRole,
};
use crate::job::{JobOptions, Rank};

#[derive(Debug, clap::Args)]
pub struct MemberArgs {
    /// Train for the federation member whose node runs in this directory. The federation fixes all
    /// settings that affect results, and the member's grant names its batches per step;
    /// the member chooses the rest, such as device.kind or parallel.zero. The trainer
    /// keeps no state: stop it at any time, and run the same command to continue.
    #[arg(long, value_name = "DIR", conflicts_with_all = NOT_WITH_NODE)]
    node: Option<PathBuf>,
    /// With --node: replay the spans that the node has drawn for audits, play the member's
    /// disputes, train nothing, and exit. This may run beside the trainer, on other hardware. The
    /// exit code is 85 if the other party of a dispute has not moved for 15 minutes. A replay is
    /// saved on a stop and every train.checkpoint_every_s seconds, and the next job resumes it.
    #[arg(long, requires = "node")]
    audits_only: bool,
    /// With --node: exit with code 85 after waiting this long with nothing to train or audit, to
    /// free the allocation; 0: never. Default: under Slurm, PBS or LSF, 900 or three planned rounds
    /// if that is more; otherwise never.
    #[arg(long, value_name = "SECONDS", requires = "node", conflicts_with = "audits_only")]
    idle: Option<u64>,
    /// With --node: shorthand for --set device.threads=N.
    #[arg(long, value_name = "N", requires = "node", default_value_t = 0)]
    threads: usize,
    /// With --node: the prepared dataset on which a private member trains. See
    /// docs/how-to/differential-privacy.md.
    #[arg(long, value_name = "DIR", requires = "node", conflicts_with = "audits_only")]
    private_text: Option<PathBuf>,
    /// With --node: act as a Byzantine member, to test a federation.
    #[arg(long, value_name = "KIND", requires = "node", hide = true)]
    lie: Option<MemberAttack>,
}

const NOT_WITH_NODE: [&str; 4] = ["out", "resume", "resume_or_start", "from"];

impl MemberArgs {
    /// The directory of `--node`. The other flags are rejected without it, which clap omits if a
    /// flag that conflicts with `--node` is present.
    pub fn node(&self) -> Result<Option<&Path>, Failure> {
        let misplaced = if self.node.is_some() {
            return Ok(self.node.as_deref());
        } else if self.private_text.is_some() {
            "--private-text: only with --node, for a member of a federation; for a private run, \
             set data.dir and privacy.epsilon"
        } else if self.threads > 0 {
            "--threads: only with --node; for a run, use --set device.threads=N"
        } else if self.lie.is_some() || self.audits_only || self.idle.is_some() {
            "--audits-only, --idle and --lie: only with --node"
        } else {
            return Ok(None);
        };
        Err(misplaced.into())
    }

    /// Trains or audits for the node in `dir`.
    pub fn run(
        &self,
        dir: &Path,
        args: &Args,
        pool: Option<&super::LeaderArgs>,
        stop: &StopSignal,
        started: Instant,
        out: &mut Stdout,
    ) -> Result<CommandStatus, Failure> {
        // The ranks and a pool create files before the job is opened.
        access::share_trainer_files(dir);
        let config = self.config(dir, args);
        let gave_up = config.wait_for_node(stop, || print_waiting(dir, out));
        let is_idle = gave_up == Some(MemberEnding::Idle);
        let open = |rank: Rank| {
            let options = JobOptions { rank, stop: stop.clone(), started: Some(started) };
            let mut job = FederatedTrainer::open(&config, options)?;
            job.run.attack = self.lie;
            let printer = MemberPrinter::new(dir, job.run.genesis.clone());
            Ok::<_, job::Error>((job, printer))
        };
        let rendezvous = config.rendezvous_dir();
        if let Some(pool) = pool
            && !is_idle
            && !stop.is_requested()
        {
            let (job, mut printer) = open(Rank::default())?;
            let device = job.run.config.device.clone();
            let leader = pool.start(&rendezvous.join("pool"), device, stop, out)?;
            let ending =
                leader.train_member(&job.run, &mut |event| _ = printer.print(event, out))?;
            return Ok(self.conclude(ending, &printer, started, out));
        }
        ranks::run(args.run.ranks, &rendezvous, out, |rank, out| {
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
            let (job, mut printer) = open(rank.clone())?;
            // Training continues even if nobody reads its output.
            let ending = job.train(|event| _ = printer.print(event, out))?;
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
            MemberEnding::Finished if self.audits_only => {
                let done = printer.audits;
                let failed = printer.failed_audits;
                let status = if failed > 0 { CommandStatus::Failed } else { CommandStatus::Done };
                (format!("no audit is left for this job: {done} done, {failed} failed"), status)
            }
            MemberEnding::Finished => {
                ("the federation's last step is done".into(), CommandStatus::Done)
            }
            MemberEnding::NoMember => {
                let line = "no longer a member of the federation; the node has reported why";
                (line.into(), CommandStatus::Done)
            }
            MemberEnding::Stopped(by) => {
                (format!("stopped by {by}; the same command continues"), CommandStatus::Stopped)
            }
            MemberEnding::Idle => (IDLE.into(), CommandStatus::Stopped),
        };
        _ = out.line(line);
        if let Some(notice) = printer.challenge_line() {
            _ = out.line(notice);
        }
        _ = out.line(printer.usage_line(started.elapsed()));
        status
    }

    fn config(&self, dir: &Path, args: &Args) -> TrainerConfig {
        let config = TrainerConfig {
            dir: NodeDir::new(dir),
            file: args.run.config.clone(),
            overrides: args.run.overrides.clone(),
            role: if self.audits_only { TrainerRole::Auditor } else { TrainerRole::Trainer },
            idle: match self.idle {
                None => IdleLimit::Automatic,
                Some(0) => IdleLimit::Unlimited,
                Some(seconds) => IdleLimit::After(Duration::from_secs(seconds)),
            },
            private_text: self.private_text.clone(),
        };
        if self.threads > 0 { config.set("device.threads", self.threads) } else { config }
    }
}

/// The settings with which a trainer would start for the node in `dir`.
pub fn member_config(
    dir: &Path,
    file: Option<&Path>,
    overrides: &[String],
) -> Result<RunConfig, Failure> {
    let config = TrainerConfig {
        file: file.map(Path::to_owned),
        overrides: overrides.to_vec(),
        ..TrainerConfig::new(&NodeDir::new(dir))
    };
    Ok(config.checked_settings()?)
}

/// Every process of a job waits, and the first one reports it.
fn print_waiting(dir: &Path, out: &mut Stdout) {
    if collective::is_rank_zero() {
        let dir = quote(dir);
        _ = out.line(format_args!(
            "waiting for the node of {dir} to join its federation; if it is not running: \
             neuroshard node --dir {dir} --genesis FILE (or --join FILE)"
        ));
    }
}

/// slurm/train.sbatch looks for the first word.
const IDLE: &str = "idle: nothing to train or audit for too long (--idle); start again later";
