//! `neuroshard train --node`: the trainer or the auditor job of a federation member.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::node::{genesis_of, has_genesis};
use super::train_report::MemberPrinter;
use crate::cli::output::Stdout;
use crate::cli::train::Args;
use crate::cli::{CommandStatus, Failure, error_text, ranks};
use crate::config::RunConfig;
use crate::genesis::Genesis;
use crate::job::federation::{MemberRun, PrivateText, default_idle, federation_settings};
use crate::member::{MemberAttack, MemberEnding, TrainerRole};
use crate::node::KEY_FILE;
use crate::node::access::{self, AUDITOR, STATE};
use crate::train::{StopSignal, all_reduce_or};
use crate::{collective, job};

#[derive(Debug, clap::Args)]
pub struct MemberArgs {
    /// Train for the federation member whose node runs in this directory. The federation fixes all
    /// settings that affect results, except numerics.profile and numerics.tensor_core, which on
    /// GPUs default to their tensor cores; the member chooses the rest, such as device.kind or
    /// parallel.zero. The trainer keeps no state: stop it at any time, and run the same command to
    /// continue.
    #[arg(long, value_name = "DIR", conflicts_with_all = NOT_WITH_NODE)]
    node: Option<PathBuf>,
    /// With --node: replay the spans that the node has drawn for audits, play the member's
    /// disputes, train nothing, and exit. This may run beside the trainer, on other hardware. The
    /// exit code is 85 if the other party of a dispute has not moved for 15 minutes.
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
    /// With --node: the dataset of a private member, if this member is that one or audits it. For
    /// audits, the directory must also hold the member's `privacy-*` files. Repeatable. See
    /// docs/how-to/differential-privacy.md.
    #[arg(long, value_name = "NAME=DIR", requires = "node")]
    private_text: Vec<PrivateText>,
    /// With --node: act as a Byzantine member, to test a federation.
    #[arg(long, value_name = "KIND", requires = "node", hide = true)]
    lie: Option<MemberAttack>,
}

const NOT_WITH_NODE: [&str; 5] = ["run", "resume", "resume_or_start", "from", "receipts"];

impl MemberArgs {
    /// The directory of `--node`. The other flags are rejected without it, which clap omits if a
    /// flag that conflicts with `--node` is present.
    pub fn node(&self) -> Result<Option<&Path>, Failure> {
        let misplaced = if self.node.is_some() {
            return Ok(self.node.as_deref());
        } else if !self.private_text.is_empty() {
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
        stop: &StopSignal,
        started: Instant,
        out: &mut Stdout,
    ) -> Result<CommandStatus, Failure> {
        access::share_trainer_files(dir);
        let is_idle = !self.audits_only && wait_for_first_start(dir, stop, self.idle(None), out)?;
        // A rank with an error must still meet the others.
        let member = self.open(dir, args, stop, started).map_err(Arc::new);
        let rendezvous = dir.join(if self.audits_only { AUDITOR } else { STATE });
        if args.pool.is_pool()? && !is_idle && !stop.is_requested() {
            let member = member.map_err(job::Error::from)?;
            let device = member.config.device.clone();
            let leader = args.pool.start(&rendezvous.join("pool"), device, stop, out)?;
            let mut printer = MemberPrinter::new(dir, &member.genesis);
            let ending =
                leader.train_member(&member, &mut |event| _ = printer.print(event, out))?;
            return Ok(self.conclude(ending, &printer, started, out));
        }
        ranks::run(args.ranks, &rendezvous, out, |rank, out| {
            let world = rank.world.as_ref();
            let is_stopped = !stop.reasons().gather(world).map_err(job::Error::from)?.is_empty();
            let is_idle = all_reduce_or(world, is_idle.into()).map_err(job::Error::from)? > 0;
            if is_stopped || is_idle {
                // The node has never started, so there is nothing to read.
                _ = is_idle.then(|| out.line(IDLE));
                rank.barrier()?;
                return Ok(CommandStatus::Stopped);
            }
            let member = rank.agree(member.clone())?;
            let mut printer = MemberPrinter::new(dir, &member.genesis);
            // Training continues even if nobody reads its output.
            let ending = member.run(rank, &mut |event| _ = printer.print(event, out))?;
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
                let (done, failed) = (printer.audits, printer.failed_audits);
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
        _ = out.line(line).and_then(|()| out.line(printer.usage_line(started.elapsed())));
        status
    }

    fn idle(&self, genesis: Option<&Genesis>) -> Option<Duration> {
        match self.idle {
            // An auditor job never waits for its node.
            _ if self.audits_only => Some(Duration::ZERO),
            None => default_idle(genesis),
            Some(seconds) => (seconds > 0).then(|| Duration::from_secs(seconds)),
        }
    }

    fn open(
        &self,
        dir: &Path,
        args: &Args,
        stop: &StopSignal,
        started: Instant,
    ) -> Result<MemberRun, job::Error> {
        let unusable = |error: Failure| job::Error::invalid("--node", error_text(error.as_ref()));
        access::check_trainer_access(dir).map_err(|error| unusable(error.into()))?;
        let genesis = genesis_of(dir).map_err(unusable)?;
        let mut config = load_config(&genesis, dir, args.config.as_deref(), &args.overrides)?;
        if self.threads > 0 {
            config.device.threads = self.threads;
        }
        Ok(MemberRun {
            dir: dir.to_owned(),
            role: if self.audits_only { TrainerRole::Auditor } else { TrainerRole::Trainer },
            idle: self.idle(Some(&genesis)),
            private_texts: self.private_text.clone(),
            attack: self.lie,
            stop: stop.clone(),
            genesis,
            config,
            started,
        })
    }
}

/// The settings with which a trainer would start for the node in `dir`.
pub fn member_config(
    dir: &Path,
    file: Option<&Path>,
    overrides: &[String],
) -> Result<RunConfig, Failure> {
    access::check_trainer_access(dir)?;
    let genesis = genesis_of(dir)?;
    let config = load_config(&genesis, dir, file, overrides)?;
    // The node may not have the dataset yet, and any hash will do.
    job::federation::FederatedJob::check_settings(&genesis, &config, genesis.hash())?;
    Ok(config)
}

fn load_config(
    genesis: &Genesis,
    dir: &Path,
    file: Option<&Path>,
    overrides: &[String],
) -> Result<RunConfig, job::Error> {
    let federation = federation_settings(genesis, &dir.join(STATE));
    Ok(RunConfig::load_over("the federation", &federation, |_| true, file, overrides)?)
}

/// If `dir` has a node's key, waits for that node's first start, so that both can be launched at
/// the same time. Every process of a job waits, and the first one reports it. Returns whether it
/// gave up after `idle`.
fn wait_for_first_start(
    dir: &Path,
    stop: &StopSignal,
    idle: Option<Duration>,
    out: &mut Stdout,
) -> Result<bool, Failure> {
    if has_genesis(dir) || !dir.join(KEY_FILE).exists() {
        return Ok(false);
    }
    if collective::is_rank_zero() {
        let dir = dir.display();
        out.line(format_args!(
            "waiting for the node of {dir} to join its federation; if it is not running: \
             neuroshard node --dir {dir} --genesis FILE (or --join FILE)"
        ))?;
    }
    let begun = Instant::now();
    while !has_genesis(dir) && !stop.is_requested() {
        if idle.is_some_and(|idle| begun.elapsed() >= idle) {
            return Ok(true);
        }
        sleep(POLL_PERIOD);
    }
    Ok(false)
}

/// slurm/train.sbatch looks for the first word.
const IDLE: &str = "idle: nothing to train or audit for too long (--idle); start again later";
const POLL_PERIOD: Duration = Duration::from_millis(50);
