//! Runs a command on every rank, and reports a failure exactly once.

use std::path::Path;
use std::time::Duration;

use neuroshard_collective as collective;

use super::interrupt::ExitOnSignal;
use super::output::{Stdout, print_to_stderr};
use super::progress::SlowNotice;
use super::{CommandStatus, FAILED, Failure, error_text};
use crate::job::{Blame, Rank, StopSignal};

/// What a rank's failure says about the job, from the most informative to the least.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    /// This rank has failed, and all other ranks know it.
    Reporter,
    /// This rank has failed, and the others may not know.
    Alone,
    /// Another rank does not respond.
    CutOff,
    /// Another rank has failed, and reports that itself.
    Bystander,
}

/// Runs `body` on `threads` ranks in this process if given, else as this process's rank of the job
/// that a launcher started, whose ranks meet in `dir`. Only rank 0 gets `out`.
pub fn run(
    threads: Option<usize>,
    dir: &Path,
    out: &mut Stdout,
    body: impl Fn(&Rank, &mut Stdout) -> Result<CommandStatus, Failure> + Sync,
) -> Result<CommandStatus, Failure> {
    run_until(None, threads, dir, out, body)
}

/// Like [`run`], for a command whose signals only set `stop`. That ends the process while it waits
/// for the other ranks, which may never come.
pub fn run_until(
    stop: Option<&StopSignal>,
    threads: Option<usize>,
    dir: &Path,
    out: &mut Stdout,
    body: impl Fn(&Rank, &mut Stdout) -> Result<CommandStatus, Failure> + Sync,
) -> Result<CommandStatus, Failure> {
    if let Some(ranks) = threads {
        return run_in_threads(Rank::threads(ranks)?, out, &body);
    }
    let connecting = collective::is_rank_zero().then(|| SlowNotice::new("connecting the ranks"));
    let interruptible = stop.map(ExitOnSignal::new);
    let rank = Rank::connect(dir)?;
    drop((connecting, interruptible));
    let outcome =
        if rank.is_rank_zero() { body(&rank, out) } else { body(&rank, &mut Stdout::quiet()) };
    match outcome {
        Err(error) if rank.world.size() > 1 => Ok(abort_job(&rank, &error)),
        outcome => outcome,
    }
}

fn run_in_threads(
    mut ranks: Vec<Rank>,
    out: &mut Stdout,
    body: &(impl Fn(&Rank, &mut Stdout) -> Result<CommandStatus, Failure> + Sync),
) -> Result<CommandStatus, Failure> {
    // A rank is dropped as soon as its body returns, so that the others notice.
    let run = |rank: Rank, out: &mut Stdout| body(&rank, out);
    std::thread::scope(|scope| {
        let spawn = |rank| scope.spawn(move || run(rank, &mut Stdout::quiet()));
        let others: Vec<_> = ranks.drain(1..).map(spawn).collect();
        let mut outcomes = vec![run(ranks.remove(0), out)];
        for (i, other) in others.into_iter().enumerate() {
            let panicked = |_| Err(format!("rank {} panicked", i + 1).into());
            outcomes.push(other.join().unwrap_or_else(panicked));
        }
        // Report the root cause, not what it led to on other ranks.
        outcomes.sort_by_key(|outcome| (outcome.is_ok(), outcome.as_ref().err().map(role)));
        outcomes.swap_remove(0)
    })
}

/// Ends the job after a failure, which one rank prints. If all ranks know of it, they exit
/// together; otherwise the others may be anywhere, and are aborted.
fn abort_job(rank: &Rank, error: &Failure) -> CommandStatus {
    let world = &rank.world;
    match role(error) {
        Role::Reporter => {
            print_error(rank, error);
            // A rank that does not arrive has already exited.
            let _ = world.barrier();
            return CommandStatus::Failed;
        }
        Role::Bystander => {
            world.set_timeout(REPORT_TIMEOUT);
            if world.barrier().is_ok() {
                return CommandStatus::Failed;
            }
        }
        // If several ranks have the same error, the lowest prints it and aborts the others.
        Role::Alone | Role::CutOff => {
            std::thread::sleep(REPORT_DELAY * world.rank().min(MAX_DELAYS) as u32);
        }
    }
    print_error(rank, error);
    world.abort(i32::from(FAILED))
}

/// Prints the error with this rank's host, and the hosts of the ranks that it names.
fn print_error(rank: &Rank, error: &Failure) {
    let me = rank.world.rank();
    let label = format!("error on rank {me} (host {})", rank.host(me).unwrap_or("?"));
    let named = if let Blame::Ranks(ranks) = error.blame() { &ranks[..] } else { &[] };
    let host = |&r: &usize| Some(format!("rank {r} is on host {}", rank.host(r)?));
    let hosts = named.iter().take(MAX_HOSTS).filter_map(host).collect::<Vec<_>>().join(", ");
    let notes = if hosts.is_empty() { &[][..] } else { &[hosts.as_str()] };
    print_to_stderr(format_args!("{label}: {}\n", error_text(error, notes)));
}

fn role(error: &Failure) -> Role {
    match (error.origin(), error.blame()) {
        (Some(origin), _) if origin.is_this_rank => Role::Reporter,
        (Some(_), _) => Role::Bystander,
        (None, Blame::Ranks(_)) => Role::CutOff,
        (None, _) => Role::Alone,
    }
}

/// Each rank delays its report by this much more than the rank below it.
const REPORT_DELAY: Duration = Duration::from_millis(150);
const MAX_DELAYS: usize = 20;
/// The longest that the rank at fault may take to print its error and end the job.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_HOSTS: usize = 8;
