//! `neuroshard train --node`: the trainer of a federation member.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::node::{genesis_of, has_genesis};
use crate::cli::output::{Stdout, print_to_stderr};
use crate::cli::train::Args;
use crate::cli::{CommandStatus, Failure, error_text, ranks, summary};
use crate::config::RunConfig;
use crate::job::federation::{MemberEvent, MemberRun, PrivateText, federation_settings};
use crate::member::{MemberAttack, MemberEnding, RoundReport, TrainingEvent};
use crate::node::{KEY_FILE, describe_batches};
use crate::protocol::AuditFinding;
use crate::train::StopSignal;
use crate::{collective, job};

#[derive(Debug, clap::Args)]
pub struct MemberArgs {
    /// Train for the federation member whose node runs in this directory. The federation fixes all
    /// settings that affect results; the member chooses the rest, such as device.kind or
    /// parallel.zero. Run the same command again to resume.
    #[arg(long, value_name = "DIR", conflicts_with_all = NOT_WITH_NODE)]
    node: Option<PathBuf>,
    /// With --node: shorthand for --set device.threads=N.
    #[arg(long, value_name = "N", requires = "node", default_value_t = 0)]
    threads: usize,
    /// With --node: the dataset of a private member, if this member is that one or audits it. For
    /// audits, the directory must also hold the member's `privacy-*` files. Repeatable. See
    /// docs/PRIVACY.md.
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
        } else if self.lie.is_some() {
            "--lie: only with --node"
        } else {
            return Ok(None);
        };
        Err(misplaced.into())
    }

    /// Trains for the node in `dir` until the federation's last step or a stop request.
    pub fn run(
        &self,
        dir: &Path,
        args: &Args,
        stop: &StopSignal,
        started: Instant,
        out: &mut Stdout,
    ) -> Result<CommandStatus, Failure> {
        wait_for_first_start(dir, stop, out)?;
        // A rank with an error must still meet the others.
        let member = self.open(dir, args, stop, started).map_err(Arc::new);
        ranks::run(args.ranks, &dir.join(STATE), out, |rank, out| {
            if !stop.reasons().gather(rank.world.as_ref()).map_err(job::Error::from)?.is_empty() {
                // The node may never have started, in which case there is nothing to read.
                rank.barrier()?;
                return Ok(CommandStatus::Stopped);
            }
            let member = rank.agree(member.clone())?;
            // Training continues even if nobody reads its output.
            Ok(match member.train(rank, &mut |event| _ = print_event(event, dir, out))? {
                MemberEnding::Stopped(_) => CommandStatus::Stopped,
                _ => CommandStatus::Done,
            })
        })
    }

    fn open(
        &self,
        dir: &Path,
        args: &Args,
        stop: &StopSignal,
        started: Instant,
    ) -> Result<MemberRun, job::Error> {
        let unusable = |error: Failure| job::Error::invalid("--node", error_text(error.as_ref()));
        let genesis = genesis_of(dir).map_err(unusable)?;
        let federation = federation_settings(&genesis, &dir.join(STATE));
        let (name, file) = ("the federation", args.config.as_deref());
        let mut config = RunConfig::load_over(name, &federation, |_| true, file, &args.overrides)?;
        if self.threads > 0 {
            config.device.threads = self.threads;
        }
        let (private_texts, attack, stop) = (self.private_text.clone(), self.lie, stop.clone());
        Ok(MemberRun { dir: dir.to_owned(), genesis, config, private_texts, attack, stop, started })
    }
}

/// If `dir` has a node's key, waits for that node's first start, so that both can be launched at
/// the same time. Every process of a job waits, and the first one reports it.
fn wait_for_first_start(dir: &Path, stop: &StopSignal, out: &mut Stdout) -> Result<(), Failure> {
    if has_genesis(dir) || !dir.join(KEY_FILE).exists() {
        return Ok(());
    }
    if collective::is_rank_zero() {
        let dir = dir.display();
        out.line(format_args!(
            "waiting for the node of {dir} to start: neuroshard node --dir {dir} --genesis FILE \
             (or --join INVITATION)"
        ))?;
    }
    while !has_genesis(dir) && !stop.is_requested() {
        sleep(POLL_PERIOD);
    }
    Ok(())
}

fn print_event(event: MemberEvent<'_>, dir: &Path, out: &mut Stdout) -> Result<(), Failure> {
    let dir = dir.display();
    out.line(match event {
        MemberEvent::Connected(ranks) => return summary::print_ranks(ranks, out),
        MemberEvent::WaitingForLock(owner) => {
            print_to_stderr(format_args!(
                "{owner} is training for {dir}; waiting for it to exit\n"
            ));
            return Ok(());
        }
        MemberEvent::WaitingForNode => format!("waiting for the node of {dir} to start"),
        MemberEvent::MissingText(name) => {
            format!("audits    of {name} need its dataset; restart with --private-text {name}=DIR")
        }
        MemberEvent::LimitedBatches { fitting, allowed } => {
            format!("memory    for at most {fitting} of {allowed} batches per step")
        }
        MemberEvent::Training(TrainingEvent::Started(step)) => {
            format!("training for {dir} from step {step}")
        }
        MemberEvent::Training(TrainingEvent::Round(round)) => round_line(round),
        MemberEvent::Training(TrainingEvent::LeftOut(round)) => format!(
            "round {round:>4}  left out: it may have started from another state before, and noise \
             must not be reused"
        ),
        MemberEvent::Training(TrainingEvent::Audited { name, exchange, finding, time }) => {
            let found = finding.map_or("it could not be replayed".to_owned(), AuditFinding::words);
            format!("audit of {name}, round {exchange}: {found}; {:.1} s", time.as_secs_f64())
        }
        MemberEvent::Ended(MemberEnding::Finished) => "the federation's last step is done".into(),
        MemberEvent::Ended(MemberEnding::NoMember) => {
            "no longer a member of the federation; the node has reported why".into()
        }
        MemberEvent::Ended(MemberEnding::Stopped(by)) => {
            format!("stopped by {by}; the same command resumes from here")
        }
        MemberEvent::Ended(MemberEnding::Grown) => {
            "the model has grown: members with most of the stake can train a larger one".into()
        }
    })
}

fn round_line(round: &RoundReport) -> String {
    let work = &round.work;
    let waited = work.waited_ms as f64 / 1e3;
    let done = match work.steps {
        // After a restart, the result of an earlier update may come first.
        0 => format!("took over the agreed weights, waited {waited:.1} s"),
        _ => {
            let (loss, computed) =
                (work.loss_micronats as f64 / 1e6, work.computed_ms as f64 / 1e3);
            let batches = describe_batches(work.batches_per_step());
            let learnt = match work.epsilon_millionths {
                Some(epsilon) => format!("epsilon {:.4}", epsilon as f64 / 1e6),
                None => format!("loss {loss:.4}"),
            };
            format!("{learnt}  computed {computed:.1} s, waited {waited:.1} s{batches}")
        }
    };
    let is_counted = round.record.contributed.is_some();
    format!(
        "round {:>4}  step {:>6}  {done}{}",
        round.exchange,
        round.record.step,
        if is_counted { "" } else { "; its update did not count" }
    )
}

/// The trainer's subdirectory of the node's directory.
const STATE: &str = "trainer";
const POLL_PERIOD: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diloco::{OuterStepStats, RoundRecord};
    use crate::spool::UpdateWork;

    #[test]
    fn a_round_without_steps_has_no_loss() {
        let moved = OuterStepStats::NONE;
        let record = RoundRecord { round: 7, fragment: 0, step: 80, contributed: None, moved };
        let line = |work| round_line(&RoundReport { exchange: 7, record, work });
        let mut work = UpdateWork { waited_ms: 1200, ..UpdateWork::default() };
        let expected = "round    7  step     80  took over the agreed weights, waited 1.2 s; \
                        its update did not count";
        assert_eq!(line(work.clone()), expected);
        (work.steps, work.batches) = (10, 20);
        assert!(
            line(work).contains("loss 0.0000  computed 0.0 s, waited 1.2 s, 2 batches per step")
        );
    }
}
