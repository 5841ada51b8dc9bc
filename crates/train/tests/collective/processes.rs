//! The communicator contract, tested with processes of one host that share memory, and with ranks
//! that are killed or stopped. Without libtest: this program starts itself as every rank.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_collective::{Communicator, Error, new_group};
use rustix::process::{Resource, Rlimit, Signal, getpid, getrlimit, kill_process, setrlimit};

use crate::cases::{self, Case};
use crate::unix_link::UnixLink;

pub fn main(arguments: &[String]) {
    if let [flag, dir, rank, size, case] = arguments
        && flag == "--rank"
    {
        return be_a_rank(Path::new(dir), rank.parse().unwrap(), size.parse().unwrap(), case);
    }
    for size in [2, 3, 4] {
        run(size, "contract", |_| Some(0));
    }
    for (name, _) in cases::FAILURES {
        run(4, name, |_| Some(0));
    }
    run(4, "killed", |rank| (rank != KILLED).then_some(0));
    run(4, "a_rank_that_cannot_map", |_| Some(0));
    println!("test result: ok");
}

/// Starts one process per rank. Each must exit with the status that `expected` gives.
fn run(size: usize, case: &str, expected: impl Fn(usize) -> Option<i32>) {
    let dir = tempfile::tempdir().unwrap();
    let start = |rank: usize| -> Child {
        let rank = rank.to_string();
        let size = size.to_string();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["processes", "--rank"])
            .arg(dir.path())
            .args([&rank, &size, case])
            .spawn()
            .unwrap()
    };
    let children: Vec<Child> = (0..size).map(start).collect();
    let mut wrong = Vec::new();
    for (rank, mut child) in children.into_iter().enumerate() {
        let status = child.wait().unwrap();
        if status.code() != expected(rank) {
            wrong.push(format!("rank {rank} ended with {status}, signal {:?}", status.signal()));
        }
    }
    assert!(wrong.is_empty(), "{case} on {size} processes: {}", wrong.join("; "));
    println!("test {case} on {size} processes ... ok");
}

fn be_a_rank(dir: &Path, rank: usize, size: usize, case: &str) {
    let link = Arc::new(UnixLink::new(dir, rank, size));
    let files = getrlimit(Resource::Nofile);
    if case == "a_rank_that_cannot_map" && rank == 1 {
        // The process may not open more files, so it cannot open the shared memory.
        setrlimit(Resource::Nofile, Rlimit { current: Some(3), ..files }).unwrap();
    }
    let comm = new_group(link, vec![0; size]).unwrap();
    setrlimit(Resource::Nofile, files).unwrap();
    match case {
        "contract" => {
            assert!(comm.describe().contains("shared memory"), "{}", comm.describe());
            for (_, case) in cases::ALL {
                case(&comm);
            }
        }
        "killed" => one_is_killed(&comm),
        "a_rank_that_cannot_map" => falls_back(&comm),
        _ => {
            let (_, case): &(_, Case) = cases::FAILURES.iter().find(|(n, _)| *n == case).unwrap();
            case(&comm);
        }
    }
}

const KILLED: usize = 2;

/// A rank is killed during a sum. The others notice this long before their timeout.
fn one_is_killed(comm: &Arc<dyn Communicator>) {
    let mut data = vec![1.0; 1 << 20];
    for _ in 0..3 {
        comm.all_reduce(&mut data).unwrap();
    }
    if comm.rank() == KILLED {
        kill_process(getpid(), Signal::KILL).unwrap();
    }
    let start = Instant::now();
    let result = comm.all_reduce(&mut data);
    assert!(matches!(result, Err(Error::Lost { rank: KILLED })), "{result:?}");
    // The timeout is minutes here, and the test checks that no rank waits for it.
    assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());
}

/// If ranks cannot share memory, all use the link, and the description reports it.
fn falls_back(comm: &Arc<dyn Communicator>) {
    let described = comm.describe();
    assert!(described.contains("warning: no shared memory: rank 1"), "{described}");
    for (_, case) in cases::ALL {
        case(comm);
    }
}
