//! The ranks of a job: how they start, and how a failure of one becomes the end of all.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::output::{Stdout, print_to_stderr};
use super::progress::SlowNotice;
use super::{CommandStatus, FAILED, Failure, error_lines};
use crate::backend;
use crate::checkpoint;
use crate::collective;
use crate::collective::Communicator;
use crate::collective::Hosts;
use crate::collective::Job;
use crate::collective::RankFailure;
use crate::collective::StartOptions;
use crate::collective::{BindPreference, Binding, CpuAssignment, Oversubscription};
use crate::config::RunConfig;
use crate::ops::Kernels;
use crate::parallel;
use crate::parallel::Mesh;
use crate::train;

/// One rank of a job, as a command sees it.
#[derive(Debug)]
pub struct Rank {
    /// All ranks.
    pub world: Arc<dyn Communicator>,
    /// Name of the host of every rank.
    pub hosts: Vec<String>,
    /// The job that this process is a rank of; none where all ranks are threads of it.
    job: Option<Job>,
}

impl Rank {
    /// Whether this is rank 0, which writes the output of the job.
    pub fn is_rank_zero(&self) -> bool {
        self.world.rank() == 0
    }

    /// Whether all ranks are threads of this process.
    pub fn in_one_process(&self) -> bool {
        self.job.is_none()
    }
}

/// Runs `body` as every rank of this job: `threads` ranks in this process if given, else the one
/// rank that this process is of the job that a launcher started. Only the first rank gets `out`.
pub fn run(
    threads: Option<usize>,
    start: &StartOptions,
    out: &mut Stdout,
    body: impl Fn(&Rank, &mut Stdout) -> Result<CommandStatus, Failure> + Sync,
) -> Result<CommandStatus, Failure> {
    if let Some(ranks) = threads {
        return run_in_threads(ranks, out, &body);
    }
    let connecting = collective::is_rank_zero().then(|| SlowNotice::new("connecting the ranks"));
    let job = collective::start(start)?;
    drop(connecting);
    let rank = rank_from_job(job);
    let outcome =
        if rank.is_rank_zero() { body(&rank, out) } else { body(&rank, &mut Stdout::quiet()) };
    match outcome {
        Err(error) if rank.world.size() > 1 => Ok(abort_job(&rank, &error)),
        outcome => outcome,
    }
}

fn rank_from_job(job: Job) -> Rank {
    let names = (0..job.world.size()).map(|rank| job.hosts.name(rank).to_owned());
    let (world, hosts) = (job.world.clone(), names.collect());
    Rank { world, hosts, job: Some(job) }
}

/// Every rank as a thread of this process.
fn run_in_threads(
    ranks: usize,
    out: &mut Stdout,
    body: &(impl Fn(&Rank, &mut Stdout) -> Result<CommandStatus, Failure> + Sync),
) -> Result<CommandStatus, Failure> {
    if !(1..=MAX_THREAD_RANKS).contains(&ranks) {
        return Err(format!("--ranks: {ranks} is not within 1..={MAX_THREAD_RANKS}").into());
    }
    let host = Hosts::single().name(0).to_owned();
    let rank_of =
        |world: Arc<dyn Communicator>| Rank { hosts: vec![host.clone(); ranks], job: None, world };
    let mut worlds = collective::thread_ranks(ranks).into_iter();
    let Some(first) = worlds.next() else { return Err("there are no ranks".into()) };
    std::thread::scope(|scope| {
        let others: Vec<_> = worlds
            .map(|world| {
                let rank = rank_of(world);
                // The rank is dropped at the end of its body, so that others notice.
                scope.spawn(move || body(&rank, &mut Stdout::quiet()))
            })
            .collect();
        let mut outcomes = vec![body(&rank_of(first), out)];
        for (i, other) in others.into_iter().enumerate() {
            let gone = |_| Err(format!("rank {} panicked", i + 1).into());
            outcomes.push(other.join().unwrap_or_else(gone));
        }
        // The first cause, rather than what it led to on other ranks.
        outcomes.sort_by_key(|outcome| outcome.as_ref().err().map_or(FailureKind::Never, classify));
        outcomes.swap_remove(0)
    })
}

/// Ends the job after a failure, which one rank tells. Where all ranks know of it they end
/// together; else the others may be anywhere, and are ended.
fn abort_job(rank: &Rank, error: &Failure) -> CommandStatus {
    let world = &rank.world;
    match classify(error) {
        FailureKind::Shared => {
            print_error(rank, error);
            // Who does not come has ended already.
            let _ = world.barrier();
            return CommandStatus::Failed;
        }
        FailureKind::ByAnother => {
            world.set_timeout(REPORT_TIMEOUT);
            if world.barrier().is_ok() {
                return CommandStatus::Failed;
            }
        }
        // Where several have the same error, the lowest rank prints it and ends the others.
        FailureKind::Cause | FailureKind::Consequence => {
            std::thread::sleep(REPORT_DELAY * world.rank().min(MAX_DELAYS) as u32);
        }
        FailureKind::Never => {}
    }
    print_error(rank, error);
    collective::skip_kill_timeout();
    world.abort(i32::from(FAILED))
}

fn print_error(rank: &Rank, error: &Failure) {
    let me = rank.world.rank();
    let host = rank.hosts.get(me).map_or("?", String::as_str);
    let mut text = error_lines(error.as_ref()).replacen("error: ", &prefix(me, host), 1);
    if let Some(line) = describe_hosts(rank, error) {
        text.push_str(&line);
        text.push('\n');
    }
    print_to_stderr(text);
}

fn prefix(rank: usize, host: &str) -> String {
    format!("error on rank {rank} (host {host}): ")
}

/// On which hosts the ranks are that an error names.
fn describe_hosts(rank: &Rank, error: &Failure) -> Option<String> {
    let error = error.downcast_ref::<SharedFailure>().map_or(error, |shared| &shared.0);
    let ranks = match error.downcast_ref::<train::Error>()? {
        train::Error::Exchange { source, .. }
        | train::Error::Collective(source)
        | train::Error::Checkpoint(checkpoint::Error::Collective(source)) => source.ranks(),
        train::Error::RanksDiffer { ranks, .. } => ranks.clone(),
        _ => Vec::new(),
    };
    let place = |&r: &usize| Some(format!("rank {r} is on host {}", rank.hosts.get(r)?));
    let places: Vec<String> = ranks.iter().take(MAX_PLACES).filter_map(place).collect();
    (!places.is_empty()).then(|| format!("  {}", places.join(", ")))
}

/// `mine`, if no rank failed; else one rank has the error, and the others that it has. Collective.
pub fn agree<T>(rank: &Rank, mine: Result<T, Failure>) -> Result<T, Failure> {
    let world = rank.world.as_ref();
    if world.size() == 1 {
        return mine;
    }
    let failure = |error: &Failure| RankFailure::from_error(world.rank(), error.as_ref());
    let first = collective::first_failure(world, mine.as_ref().err().map(failure));
    match (first.map_err(train::Error::from)?, mine) {
        (None, mine) => mine,
        (Some(first), Err(mine)) if first.rank == world.rank() => {
            Err(Box::new(SharedFailure(mine)))
        }
        (Some(first), _) => Err(train::Error::OtherRankFailed(first).into()),
    }
}

/// A failure of this rank that all others know of.
#[derive(Debug)]
struct SharedFailure(Failure);

impl fmt::Display for SharedFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Error for SharedFailure {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.source()
    }
}

/// Who reports an error; the most useful report first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FailureKind {
    /// This rank's own, and all others know.
    Shared,
    /// This rank's own.
    Cause,
    /// Another rank failed to answer.
    Consequence,
    /// Another rank knows, and tells.
    ByAnother,
    /// There is none.
    Never,
}

fn classify(error: &Failure) -> FailureKind {
    match error.downcast_ref::<train::Error>() {
        Some(train::Error::OtherRankFailed(_)) => FailureKind::ByAnother,
        Some(train::Error::ThisRankFailed(_)) => FailureKind::Shared,
        _ if error.is::<SharedFailure>() => FailureKind::Shared,
        Some(train::Error::Exchange { .. } | train::Error::Collective(_)) => {
            FailureKind::Consequence
        }
        _ => FailureKind::Cause,
    }
}

/// More ranks than this in one process are a typing error.
const MAX_THREAD_RANKS: usize = 64;
/// How much longer each next rank waits before it prints.
const REPORT_DELAY: Duration = Duration::from_millis(150);
const MAX_DELAYS: usize = 20;
/// What the rank with the cause takes at most to print it and end the job.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_PLACES: usize = 8;

/// The device of this rank's share of its host, and where that is, in words. Collective. More
/// threads than cores are refused unless `parallel.oversubscribe` asks for them.
pub fn bind(rank: &Rank, config: &RunConfig) -> Result<(backend::Config, String), Failure> {
    let parallel = &config.parallel;
    let bound = match &rank.job {
        None => share(rank, config)?,
        Some(job) => {
            let threads = config.device.threads;
            let binding = if parallel.bind { Binding::Bind } else { Binding::Leave };
            let oversubscription = match parallel.oversubscribe {
                true => Oversubscription::Allow,
                false => Oversubscription::Refuse,
            };
            let preference = BindPreference { threads, binding, oversubscription };
            collective::bind(job, &preference).map_err(train::Error::from)?
        }
    };
    let threads = match config.device.threads {
        0 => bound.threads,
        threads => threads,
    };
    // Ranks of one host take its GPUs in order, unless the run file names one.
    let (local, ranks) = match &rank.job {
        None => (rank.world.rank(), rank.world.size()),
        Some(job) => (job.hosts.local_rank(), job.hosts.local_ranks().len()),
    };
    let device = config.device.resolve(ranks);
    let index = Some(device.index.unwrap_or(local));
    Ok((backend::Config { threads, index, ..device }, bound.line))
}

/// The ranks as a mesh, and how their devices exchange tensors, in words. Collective.
pub fn connect_mesh(
    rank: &Rank,
    parallel: &parallel::Config,
    kernels: &dyn Kernels,
) -> Result<(Mesh, Option<String>), Failure> {
    let mesh = Mesh::new(rank.world.clone(), parallel.stages, parallel.shards);
    let mesh = agree(rank, mesh.map_err(Failure::from))?;
    let (me, link) = (rank.world.rank(), parallel.device_link);
    let devices = collective::connect_devices(mesh.dp_group().as_ref(), kernels, link, me);
    let devices = agree(rank, devices.map_err(|e| train::Error::from(e).into()))?;
    Ok((mesh.with_devices(devices.group), devices.description))
}

/// The share of a rank that is a thread of this process: the cores are not divided, but counted.
fn share(rank: &Rank, config: &RunConfig) -> Result<CpuAssignment, Failure> {
    let (me, ranks) = (rank.world.rank(), rank.world.size());
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = match config.device.threads {
        0 => (cores / ranks).max(1),
        threads => threads,
    };
    if threads * ranks > cores && ranks > 1 && !config.parallel.oversubscribe {
        return Err(format!(
            "--ranks: {ranks} ranks of {threads} threads on {cores} cores; start fewer, lower \
             device.threads, or allow it with --set parallel.oversubscribe=true"
        )
        .into());
    }
    let plural = if threads == 1 { "" } else { "s" };
    let line = format!("rank {me}: {threads} thread{plural} of one process");
    Ok(CpuAssignment { line, threads })
}
