//! How the ranks of a job find each other. The environment decides:
//!
//! | found | transport |
//! |---|---|
//! | `NEUROSHARD_RENDEZVOUS` (`tcp://host:port` or `file:///path`) | sockets, even under mpirun |
//! | variables of an MPI launcher (mpirun, `srun --mpi=pmix` or `pmi2`) | MPI, or else sockets |
//! | a step of several Slurm tasks without MPI | sockets, with a file in the run's directory |
//! | none of these | one rank |
//!
//! The file's name contains the launcher's name for this start, such as Slurm's job, step and
//! restart count. docs/train/train-on-a-cluster.md has the commands for users.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;
use std::{env, fs, thread};

use neuroshard_base::files;
use neuroshard_base::naming::named;

use super::fallback::Notices;
use super::hosts::Hosts;
use super::launcher::Environment;
use super::mpi::MpiBinding;
use super::socket::{Endpoint, Rendezvous, Socket};
use super::{Communicator, Error, Link, launcher, new_group, panics, single_rank};

#[derive(Clone, Debug)]
pub struct StartOptions {
    /// The run's directory. The file with the job's secret is written there, unless the environment
    /// names another.
    pub run_dir: PathBuf,
    /// How long the ranks may take to connect.
    pub timeout: Duration,
    /// Supplies MPI, if an MPI launcher has started the job.
    pub mpi: MpiBinding,
}

/// A job whose ranks are connected. It ends when `world`, and all groups split from it, are
/// dropped.
#[derive(Debug)]
pub struct ConnectedRanks {
    pub world: Arc<dyn Communicator>,
    /// How the ranks are connected, for logs.
    pub transport: String,
    pub hosts: Hosts,
}

/// Connects the ranks. Collective. Usually all ranks get the same error. Rank 0 gets it first,
/// because launchers end a job when its first process fails: so the error is printed once.
pub fn start(start: &StartOptions) -> Result<ConnectedRanks, Error> {
    let _warning = warn_of_interactive_step();
    connect_ranks(start).inspect_err(|_| {
        if !is_rank_zero() {
            thread::sleep(DELAY_AFTER_RANK_ZERO);
        }
    })
}

/// In the shell of `srun --pty`, a command looks like rank 0 of a step whose other ranks are never
/// started. A slow start looks the same, so this only warns, unless the result is dropped in time.
fn warn_of_interactive_step() -> Option<Sender<()>> {
    let ranks = launcher::slurm_process(&variable).filter(|it| it.size > 1 && is_rank_zero())?.size;
    let (connecting, connected) = channel();
    let warn = move || {
        if connected.recv_timeout(WARNING_DELAY) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!(
                "waiting for the other tasks of this Slurm step of {ranks}. In a shell started by \
                 `srun --pty`, they never come: pass {} (or more) to run in this process, \
                 or start all tasks with `srun --overlap neuroshard ...`",
                named("Rank::threads").with(1)
            );
        }
    };
    thread::Builder::new().name("start".into()).spawn(warn).ok().map(|_| connecting)
}

fn connect_ranks(start: &StartOptions) -> Result<ConnectedRanks, Error> {
    let marker = env::var_os(MARKER_VARIABLE).map(PathBuf::from);
    let (link, no_mpi): (Arc<dyn Link>, _) = match choose(&variable, &start.run_dir)? {
        Choice::Single => {
            let world = single_rank();
            let transport = "one rank".into();
            let hosts = Hosts::single();
            return Ok(ConnectedRanks { world, transport, hosts });
        }
        Choice::Mpi => start_mpi_or_sockets(start, marker.as_deref())?,
        Choice::Socket(rendezvous) => {
            let timeout = connect_timeout(&variable, &rendezvous, start.timeout);
            let link: Arc<dyn Link> = Socket::start(&rendezvous, timeout)?;
            panics::abort_on_panic(&link);
            (link, None)
        }
    };
    let hosts = Hosts::gather(link.as_ref(), start.timeout)?;
    if link.rank() == 0 {
        if let Some(marker) = marker {
            let _ = fs::remove_file(marker);
        }
        if let Some(why) = no_mpi {
            let cost = if hosts.by_host().len() == 1 { COST_ON_ONE_HOST } else { COST_ON_HOSTS };
            tracing::warn!("the ranks do not use MPI: {why}\n{cost}");
        }
    }
    let transport = link.describe();
    let world = new_group(link, hosts.host_ids().to_vec())?;
    Ok(ConnectedRanks { world, transport, hosts })
}

/// The link of a rank that an MPI launcher has started, and the reason if it is not MPI.
fn start_mpi_or_sockets(
    start: &StartOptions,
    marker: Option<&Path>,
) -> Result<(Arc<dyn Link>, Option<String>), Error> {
    // Before MPI_Init, which may change the variables.
    let rank = launcher::launched_rank(&variable).unwrap_or(0);
    let ranks = launcher::launched_process(&variable).map(|process| process.size);
    let place = absolute(start.run_dir.join(FILE_NAME));
    let endpoint = Endpoint::File(place.clone());
    let rendezvous = meet_at(&variable, &start.run_dir, endpoint, rank, ranks.unwrap_or(0));
    let socket_timeout = connect_timeout(&variable, &rendezvous, start.timeout);
    let notices = Notices::beside(&rendezvous.file(&place), rank);

    let no_mpi = match notices.start_mpi(start.mpi, &variable, marker, start.timeout)? {
        Ok(mpi) => return Ok((mpi, None)),
        Err(no_mpi) => no_mpi,
    };
    if ranks.is_none_or(|ranks| rank >= ranks) {
        let what = format!(
            "{}\nThis launcher does not say how many ranks it has started. To connect them without \
             MPI, set NEUROSHARD_RANKS to their number",
            no_mpi.why
        );
        return Err(Error::Start { what });
    }
    let link: Arc<dyn Link> = notices.start_sockets(&no_mpi, &rendezvous, socket_timeout)?;
    panics::abort_on_panic(&link);
    Ok((link, Some(no_mpi.why)))
}

/// The `usual` timeout, unless the ranks of a launcher meet by a file on a local disk. No outage
/// can delay that file, so a rank that does not see it soon is on another host, and never will.
fn connect_timeout(
    environment: Environment<'_>,
    rendezvous: &Rendezvous,
    usual: Duration,
) -> Duration {
    let is_local =
        matches!(&rendezvous.endpoint, Endpoint::File(path) if files::is_on_local_disk(path));
    let is_launched = launcher::launched_process(environment).is_some();
    if is_local && is_launched { usual.min(LOCAL_START_TIME) } else { usual }
}

/// Whether this process is rank 0 of its job, or the only process. Rank 0 prints what all ranks
/// would print.
pub fn is_rank_zero() -> bool {
    let own = variable("NEUROSHARD_RANK").and_then(|rank| rank.parse().ok());
    own.or(launcher::launched_rank(&variable)).is_none_or(|rank: usize| rank == 0)
}

/// How many processes a launcher such as mpirun or srun has started with this one; else 1.
pub fn launched_processes() -> usize {
    let own = variable("NEUROSHARD_RANKS").and_then(|ranks| ranks.parse().ok());
    own.unwrap_or_else(|| launcher::fewest_processes(&variable))
}

/// How to connect.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Choice {
    Single,
    Mpi,
    Socket(Rendezvous),
}

fn choose(environment: Environment<'_>, run_dir: &Path) -> Result<Choice, Error> {
    let process = launcher::launched_process(environment);
    let over_sockets = |endpoint, rank, ranks| match ranks {
        1 => Choice::Single,
        _ => Choice::Socket(meet_at(environment, run_dir, endpoint, rank, ranks)),
    };
    if let Some(text) = environment("NEUROSHARD_RENDEZVOUS") {
        let meeting = Endpoint::parse(&text).ok_or_else(|| Error::Start {
            what: format!(
                "NEUROSHARD_RENDEZVOUS={text}: neither tcp://host:port nor file:///absolute/path"
            ),
        })?;
        let (rank, ranks) = rank_of_ranks(environment, process)?;
        return Ok(over_sockets(meeting, rank, ranks));
    }
    // A job with one rank needs no MPI.
    if process.as_ref().is_some_and(|process| process.size == 1) {
        return Ok(Choice::Single);
    }
    if launcher::detect(environment).is_some() {
        return Ok(Choice::Mpi);
    }
    Ok(match launcher::slurm_process(environment) {
        Some(launcher::LaunchedProcess { rank, size }) => {
            over_sockets(Endpoint::File(absolute(run_dir.join(FILE_NAME))), rank, size)
        }
        None => Choice::Single,
    })
}

fn meet_at(
    environment: Environment<'_>,
    run_dir: &Path,
    endpoint: Endpoint,
    rank: usize,
    ranks: usize,
) -> Rendezvous {
    let job = launcher::job_name(environment);
    Rendezvous { endpoint, run_dir: run_dir.to_owned(), job, rank, ranks }
}

/// Messages name the whole path, because the ranks of a job may have different working directories.
fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

/// The rank and the number of ranks: from NeuroShard's own variables, or from the launcher.
fn rank_of_ranks(
    environment: Environment<'_>,
    process: Option<launcher::LaunchedProcess>,
) -> Result<(usize, usize), Error> {
    let fail = |what: String| Error::Start { what };
    let number = |name: &str| {
        let parse = |text: String| {
            text.trim().parse::<usize>().map_err(|_| fail(format!("{name}={text} is not a number")))
        };
        environment(name).map(parse).transpose()
    };
    let (rank, ranks) = match (number("NEUROSHARD_RANK")?, number("NEUROSHARD_RANKS")?, process) {
        (Some(rank), Some(ranks), _) => (rank, ranks),
        (None, ranks, Some(process)) if ranks.is_none_or(|ranks| ranks == process.size) => {
            (process.rank, process.size)
        }
        _ => {
            return Err(fail(
                "NEUROSHARD_RENDEZVOUS needs NEUROSHARD_RANK (from 0) and NEUROSHARD_RANKS, or a \
                 launcher that sets the rank"
                    .into(),
            ));
        }
    };
    if rank >= ranks {
        return Err(fail(format!("rank {rank} of {ranks} ranks: ranks count from 0")));
    }
    Ok((rank, ranks))
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok()
}

const FILE_NAME: &str = "rendezvous";
/// Names a file that exists from before `MPI_Init` until all ranks are connected. A library may end
/// the process in that call, and a job script then knows that it should start again without MPI.
const MARKER_VARIABLE: &str = "NEUROSHARD_MPI_MARKER";
const COST_ON_ONE_HOST: &str =
    "They connect over TCP instead. The results are the same, and on one host this costs little.";
const COST_ON_HOSTS: &str = "They connect over TCP instead. The results are the same, but TCP \
    does not use the RDMA of a fast network such as InfiniBand, so steps can take much longer. \
    NCCL is not affected.";
/// The tasks of a step usually start within this time.
const WARNING_DELAY: Duration = Duration::from_secs(4);
/// The tasks of a step on one host start within this time, even if it is overloaded.
const LOCAL_START_TIME: Duration = Duration::from_secs(30);
/// Longer than a launcher needs to end a job after one process failed.
const DELAY_AFTER_RANK_ZERO: Duration = Duration::from_millis(1500);

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(variables: &[(&str, &str)]) -> Result<Choice, Error> {
        let find = |name: &str| {
            variables.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
        };
        choose(&find, Path::new("/runs/a"))
    }

    fn socket(endpoint: Endpoint, job: Option<&str>, rank: usize, ranks: usize) -> Choice {
        let run_dir = "/runs/a".into();
        Choice::Socket(Rendezvous { endpoint, run_dir, job: job.map(String::from), rank, ranks })
    }

    const STEP: [(&str, &str); 4] = [
        ("SLURM_JOB_ID", "77"),
        ("SLURM_STEP_ID", "1"),
        ("SLURM_PROCID", "2"),
        ("SLURM_STEP_NUM_TASKS", "4"),
    ];

    #[test]
    fn transport_is_chosen_from_the_environment() {
        assert_eq!(chosen(&[]).unwrap(), Choice::Single);
        let open_mpi = [("OMPI_COMM_WORLD_RANK", "1"), ("OMPI_COMM_WORLD_SIZE", "2")];
        assert_eq!(chosen(&open_mpi).unwrap(), Choice::Mpi);
        assert_eq!(chosen(&[("PMI_RANK", "1"), ("PMI_SIZE", "2")]).unwrap(), Choice::Mpi);
        assert_eq!(chosen(&[("PMI_RANK", "0"), ("PMI_SIZE", "1")]).unwrap(), Choice::Single);
        assert_eq!(chosen(&[&STEP[..], &[("PMIX_RANK", "2")]].concat()).unwrap(), Choice::Mpi);
    }

    #[test]
    fn slurm_steps_without_mpi_use_a_rendezvous_file_per_attempt() {
        let endpoint = || Endpoint::File("/runs/a/rendezvous".into());
        assert_eq!(chosen(&STEP).unwrap(), socket(endpoint(), Some("77.1.0"), 2, 4));
        let again = [&STEP[..], &[("SLURM_RESTART_COUNT", "3")]].concat();
        assert_eq!(chosen(&again).unwrap(), socket(endpoint(), Some("77.1.3"), 2, 4));
        // A batch script, and a step with one task, run alone.
        let script = [("SLURM_JOB_ID", "77"), ("SLURM_PROCID", "0"), ("SLURM_NTASKS", "4")];
        assert_eq!(chosen(&script).unwrap(), Choice::Single);
        let alone = [&STEP[..3], &[("SLURM_STEP_NUM_TASKS", "1")]].concat();
        assert_eq!(chosen(&alone).unwrap(), Choice::Single);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_step_waits_only_briefly_for_a_file_on_a_local_disk() {
        let step = |name: &str| STEP.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        let timeout = |environment: Environment<'_>, path: &str| {
            let endpoint = Endpoint::File(path.into());
            let rendezvous = meet_at(environment, Path::new("run"), endpoint, 2, 4);
            connect_timeout(environment, &rendezvous, Duration::MAX)
        };
        assert_eq!(timeout(&step, "/dev/shm/run/rendezvous"), LOCAL_START_TIME);
        // procfs stands for a network file system.
        assert_eq!(timeout(&step, "/proc/run/rendezvous"), Duration::MAX);
        assert_eq!(timeout(&|_| None, "/dev/shm/run/rendezvous"), Duration::MAX);
    }

    #[test]
    fn explicit_rendezvous_takes_precedence() {
        let tcp = ("NEUROSHARD_RENDEZVOUS", "tcp://n1:4000");
        let rank = ("NEUROSHARD_RANK", "1");
        let ranks = ("NEUROSHARD_RANKS", "2");
        let endpoint = || Endpoint::Address("n1:4000".into());
        assert_eq!(chosen(&[tcp, rank, ranks]).unwrap(), socket(endpoint(), None, 1, 2));
        let named = chosen(&[tcp, rank, ranks, ("NEUROSHARD_JOB", "x")]).unwrap();
        assert_eq!(named, socket(endpoint(), Some("x"), 1, 2));
        // Under a launcher, its own numbers are used.
        let in_step = chosen(&[&STEP[..], &[tcp]].concat()).unwrap();
        assert_eq!(in_step, socket(endpoint(), Some("77.1.0"), 2, 4));
        let mpirun = [tcp, ("PMI_RANK", "1"), ("PMI_SIZE", "3")];
        assert_eq!(chosen(&mpirun).unwrap(), socket(endpoint(), None, 1, 3));
        let file = ("NEUROSHARD_RENDEZVOUS", "file:///shared/meet");
        let meeting = Endpoint::File("/shared/meet".into());
        assert_eq!(chosen(&[file, rank, ranks]).unwrap(), socket(meeting, None, 1, 2));
        let first = ("NEUROSHARD_RANK", "0");
        let one = ("NEUROSHARD_RANKS", "1");
        assert_eq!(chosen(&[tcp, first, one]).unwrap(), Choice::Single);
    }

    #[test]
    fn incomplete_rendezvous_settings_are_rejected() {
        let tcp = ("NEUROSHARD_RENDEZVOUS", "tcp://n1:4000");
        let rank = ("NEUROSHARD_RANK", "2");
        let ranks = ("NEUROSHARD_RANKS", "2");
        let cases: [(&[(&str, &str)], &str); 5] = [
            (&[tcp], "needs NEUROSHARD_RANK"),
            (&[tcp, rank], "needs NEUROSHARD_RANK"),
            (&[tcp, rank, ranks], "rank 2 of 2 ranks"),
            (&[tcp, rank, ("NEUROSHARD_RANKS", "two")], "NEUROSHARD_RANKS=two is not a number"),
            (&[("NEUROSHARD_RENDEZVOUS", "n1"), rank, ranks], "neither tcp://"),
        ];
        for (variables, want) in cases {
            let error = chosen(variables).unwrap_err().to_string();
            assert!(error.contains(want), "{variables:?}: {error}");
        }
    }
}
