//! Ranks over a real MPI. `scripts/lab/mpi.sh` runs this program with the installed launchers, on
//! 1 to 4 ranks, and with every kind of failure. `cargo test` runs it as one rank.
//! `crates/mpi/tests/linked_mpi.rs` runs the same tests over a linked library.
//!
//! A job of this program exits with 0, or with the code in its argument.

use std::sync::Arc;
use std::time::Duration;
use std::{env, process};

use neuroshard_collective::mpi::{Mpi, MpiBinding};
use neuroshard_collective::{
    BindPreference, Binding, Link, Oversubscription, StartOptions, bind, is_rank_zero, new_group,
};

use crate::{cases, link_cases};

pub fn main(mpi: MpiBinding) {
    let mode = env::var("NEUROSHARD_TEST_MODE").unwrap_or_else(|_| "cases".into());
    if mode == "start" {
        return start(mpi);
    }
    let launched = ["OMPI_COMM_WORLD_SIZE", "PMI_SIZE"].iter().any(|name| env::var(name).is_ok());
    let link = match mpi.start() {
        Ok(link) => link,
        Err(error) if !launched && error.to_string().contains("no MPI library") => {
            println!("SKIPPED mpi: MPI is not tested, because it is not installed. {error}");
            return;
        }
        Err(error) => {
            eprintln!("{error}");
            process::exit(START_FAILED);
        }
    };
    match mode.as_str() {
        "cases" => cases(&link),
        "failures" => failure(&link),
        "panic" => panic_on_the_last(&link),
        "abort" => abort_on_the_last(&link),
        "leave" => leave_early(&link),
        "wait" => wait_for_ever(&link),
        other => panic!("NEUROSHARD_TEST_MODE={other} is not known"),
    }
}

/// Tests links, then communicators: first with the real hosts, then as if each rank had its own
/// host, so that every byte goes through MPI.
fn cases(link: &Arc<Mpi>) {
    let ok = |name: &str, how: &str| {
        if link.rank() == 0 {
            println!("test {name} on {} ranks{how} ... ok", link.size());
        }
    };
    for (name, case) in link_cases::ALL {
        case(link.as_ref());
        ok(name, ", link");
    }
    let together = vec![0; link.size()];
    let apart = (0..link.size() as u64).collect();
    for (hosts, how) in [(together, ", one host"), (apart, ", hosts apart")] {
        let comm = new_group(link.clone(), hosts).unwrap();
        for (name, case) in cases::ALL {
            case(&comm);
            ok(name, how);
        }
    }
    if link.rank() == 0 {
        println!("all cases ok on {} ranks over {}", link.size(), link.describe());
    }
}

/// Tests one kind of failure. Each needs its own job, because messages are left over.
fn failure(link: &Arc<Mpi>) {
    let index: usize = env::var("NEUROSHARD_TEST_FAILURE").unwrap().parse().unwrap();
    let Some((name, case)) = cases::FAILURES.get(index) else {
        println!("no such failure");
        link.abort(NO_SUCH_CASE);
    };
    let comm = new_group(link.clone(), (0..link.size() as u64).collect()).unwrap();
    case(&comm);
    println!("rank {} ok in {name}", link.rank());
    // No rank exits before all have printed this.
    let tag = 32_766;
    for peer in 0..link.size() {
        link.send(peer, tag, Vec::new()).wait(LONG).unwrap();
    }
    for peer in 0..link.size() {
        link.receive(peer, tag, 0).wait(LONG).unwrap();
    }
    link.abort(FAILED_AS_IT_SHOULD);
}

/// Starts in the same way as the program itself.
fn start(mpi: MpiBinding) {
    let how = StartOptions { run_dir: env::temp_dir(), timeout: LONG, mpi };
    let job = match neuroshard_collective::start(&how) {
        Ok(job) => job,
        Err(error) => {
            if is_rank_zero() {
                eprintln!("{error}");
            }
            process::exit(START_FAILED);
        }
    };
    let mut ranks = vec![0; job.world.size()];
    job.world.all_gather(&[job.world.rank() as u8], &mut ranks).unwrap();
    assert!(ranks.iter().enumerate().all(|(i, rank)| i == *rank as usize), "{ranks:?}");
    assert_eq!(job.hosts.local_ranks().len(), job.world.size(), "one host");
    assert_eq!(job.hosts.local_rank(), job.world.rank());
    let threads = env::var("NEUROSHARD_TEST_THREADS").map_or(1, |threads| threads.parse().unwrap());
    let oversubscription = match threads {
        1 => Oversubscription::Allow,
        _ => Oversubscription::Refuse,
    };
    let preference = BindPreference { threads, binding: Binding::Bind, oversubscription };
    match bind(&job, &preference) {
        Ok(bound) => println!("{}", bound.line),
        Err(error) => {
            println!("refused: {error}");
            // All ranks get an error, and exit normally.
            return;
        }
    }
    if job.world.rank() == 0 {
        println!("started {} ranks over {}", job.world.size(), job.transport);
    }
}

/// The others wait for a message of the last rank, which panics on another thread.
fn panic_on_the_last(link: &Arc<Mpi>) {
    let last = link.size() - 1;
    if link.rank() == last {
        let _ = std::thread::spawn(|| panic!("the last rank panics on purpose")).join();
        unreachable!("the job outlived a panic");
    }
    let end = link.receive(last, 0, 1).wait(LONG);
    unreachable!("the job outlived a panic of rank {last}: {end:?}");
}

fn abort_on_the_last(link: &Arc<Mpi>) {
    let last = link.size() - 1;
    if link.rank() == last {
        link.abort(9);
    }
    let end = link.receive(last, 0, 1).wait(LONG);
    unreachable!("the job outlived an abort of rank {last}: {end:?}");
}

/// The last rank exits normally. The others get a lost-rank error.
fn leave_early(link: &Arc<Mpi>) {
    let last = link.size() - 1;
    if link.rank() == last {
        return;
    }
    let error = link.receive(last, 0, 1).wait(LONG).unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("rank {last} is gone: its process ended or its connection broke")
    );
    println!("rank {} noticed: {error}", link.rank());
    link.abort(7);
}

/// Runs until a rank is killed.
fn wait_for_ever(link: &Arc<Mpi>) {
    println!("rank {} has process {}", link.rank(), process::id());
    let peer = (link.rank() + 1) % link.size();
    let end = link.receive(peer, 0, 1).wait(LONG);
    unreachable!("the job outlived a killed rank: {end:?}");
}

/// Longer than any job of this test.
const LONG: Duration = Duration::from_secs(120);
/// The exit code of a rank that could not start.
const START_FAILED: i32 = 3;
const NO_SUCH_CASE: i32 = 4;
const FAILED_AS_IT_SHOULD: i32 = 5;
