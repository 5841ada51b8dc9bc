//! Ranks over sockets: threads of this process, and processes that are killed.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{env, thread};

use neuroshard_collective::mpi::LOADER;
use neuroshard_collective::socket::{Endpoint, Rendezvous, Socket};
use neuroshard_collective::{Error, Link, StartOptions, new_group};

use crate::{cases, link_cases};

/// Longer than a busy machine needs.
pub const LONG: Duration = Duration::from_secs(60);
/// Timeout for tests that expect it to expire.
const SHORT: Duration = Duration::from_secs(2);

/// An address of this host without a listener.
pub fn free_address() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

pub fn at(endpoint: &Endpoint, rank: usize, ranks: usize) -> Rendezvous {
    let run_dir = env::temp_dir();
    Rendezvous { endpoint: endpoint.clone(), run_dir, job: Some("test".into()), rank, ranks }
}

/// Starts these ranks of a job with `ranks` ranks at the same time.
fn meet(
    endpoint: &Endpoint,
    present: &[usize],
    ranks: usize,
    timeout: Duration,
) -> Vec<Result<Arc<Socket>, Error>> {
    let start = |rank| Socket::start(&at(endpoint, rank, ranks), timeout);
    thread::scope(|scope| {
        let starting: Vec<_> =
            present.iter().map(|rank| scope.spawn(move || start(*rank))).collect();
        starting.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

fn met(endpoint: &Endpoint, ranks: usize) -> Vec<Arc<Socket>> {
    let present: Vec<_> = (0..ranks).collect();
    meet(endpoint, &present, ranks, LONG).into_iter().map(Result::unwrap).collect()
}

/// Runs `body` on every rank.
pub fn run(name: &str, links: &[Arc<Socket>], body: impl Fn(&Arc<Socket>) + Sync) {
    thread::scope(|scope| {
        let running: Vec<_> = links.iter().map(|link| scope.spawn(|| body(link))).collect();
        for (rank, thread) in running.into_iter().enumerate() {
            assert!(thread.join().is_ok(), "{name}: rank {rank} of {}", links.len());
        }
    });
}

#[test]
fn sockets_satisfy_the_link_contract() {
    for ranks in [1, 2, 3, 4] {
        let links = met(&Endpoint::Address(free_address()), ranks);
        for (name, case) in link_cases::ALL {
            run(name, &links, |link| case(link.as_ref()));
        }
    }
}

#[test]
fn socket_groups_satisfy_the_communicator_contract() {
    for ranks in [2, 4] {
        let dir = tempfile::tempdir().unwrap();
        let links = met(&Endpoint::File(dir.path().join("meet")), ranks);
        let left = dir.path().read_dir().unwrap().count();
        assert_eq!(left, 0, "the rendezvous file is removed once all ranks connect");
        run("all", &links, |link| {
            let comm = new_group(link.clone(), (0..ranks as u64).collect()).unwrap();
            for (_, case) in cases::ALL {
                case(&comm);
            }
        });
    }
}

#[test]
fn missing_ranks_are_reported_to_all_that_joined() {
    let dir = tempfile::tempdir().unwrap();
    let endpoints = [Endpoint::Address(free_address()), Endpoint::File(dir.path().join("meet"))];
    for endpoint in endpoints {
        for result in meet(&endpoint, &[0, 2], 4, SHORT) {
            let error = result.unwrap_err().to_string();
            assert!(error.contains("ranks 1, 3 did not connect within 2.0 s"), "{error}");
        }
    }
    let left = dir.path().read_dir().unwrap().count();
    assert_eq!(left, 0, "a rendezvous that failed leaves no file");
}

#[test]
fn missing_rank_0_is_reported_with_the_endpoint() {
    let address = free_address();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("meet");
    let cases = [
        (Endpoint::Address(address.clone()), address),
        (Endpoint::File(file.clone()), format!("a file {}-test", file.display())),
    ];
    for (endpoint, want) in cases {
        let error = meet(&endpoint, &[1], 2, SHORT).remove(0).unwrap_err().to_string();
        assert!(error.contains("rank 0 is missing") && error.contains(&want), "{error}");
    }
}

#[test]
fn stale_rendezvous_file_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let endpoint = Endpoint::File(dir.path().join("meet"));
    let nobody = free_address().parse().unwrap();
    let _stale = at(&endpoint, 0, 8).publish(vec![nobody]).unwrap();
    let error = meet(&endpoint, &[1], 2, SHORT).remove(0).unwrap_err().to_string();
    assert!(error.contains("rank 0 is missing") && error.contains("meet-test says"), "{error}");
    // If rank 0 is running, the old file does not matter.
    assert_eq!(met(&endpoint, 2).len(), 2);
}

#[test]
fn a_file_of_another_job_stops_every_rank() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("meet");
    let other = Rendezvous { job: Some("other".into()), ..at(&Endpoint::File(path.clone()), 0, 2) };
    // The same name, as if a user gave it to two jobs.
    let file = at(&Endpoint::File(path.clone()), 0, 2).file(&path);
    let _published = other.publish(Vec::new()).unwrap();
    std::fs::rename(other.file(&path), file).unwrap();
    for result in meet(&Endpoint::File(path), &[0, 1], 2, LONG) {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("belongs to job other"), "{error}");
    }
}

#[test]
fn other_programs_and_jobs_are_rejected_and_the_job_continues() {
    let address = free_address();
    let endpoint = Endpoint::Address(address.clone());
    thread::scope(|scope| {
        let first = scope.spawn(|| meet(&endpoint, &[0], 2, LONG).remove(0));
        // Data of another protocol, silence, and a caller that closes the connection.
        let mut garbage = connect(&address);
        garbage.write_all(b"GET / HTTP/1.1\r\nHost: nobody\r\n\r\n").unwrap();
        let silent = connect(&address);
        drop(connect(&address));
        let refused =
            |rendezvous: Rendezvous| Socket::start(&rendezvous, LONG).unwrap_err().to_string();
        let other_job = Rendezvous { job: Some("other".into()), ..at(&endpoint, 1, 2) };
        let error = refused(other_job);
        assert!(error.contains("belongs to another job"), "{error}");
        let error = refused(at(&endpoint, 1, 3));
        assert!(error.contains("this job has 2 ranks, the caller's 3"), "{error}");
        let second = meet(&endpoint, &[1], 2, LONG).remove(0).unwrap();
        let first = first.join().unwrap().unwrap();
        run("sizes", &[first, second], |link| link_cases::ALL[0].1(link.as_ref()));
        drop(silent);
    });
}

/// Connects as soon as there is a listener.
pub fn connect(address: &str) -> TcpStream {
    for _ in 0..600 {
        if let Ok(stream) = TcpStream::connect(address) {
            return stream;
        }
        thread::sleep(Duration::from_millis(100));
    }
    panic!("no listener at {address}");
}

#[test]
fn a_second_process_of_the_same_rank_is_rejected() {
    let endpoint = Endpoint::Address(free_address());
    thread::scope(|scope| {
        let start = |rank| {
            let endpoint = &endpoint;
            scope.spawn(move || Socket::start(&at(endpoint, rank, 3), LONG))
        };
        let first = start(0);
        let twins = [start(1), start(1)];
        // The second caller gets the error immediately, although rank 2 is still missing.
        while !twins.iter().any(|twin| twin.is_finished()) {
            thread::sleep(Duration::from_millis(10));
        }
        let third = start(2);
        let ends = twins.map(|twin| twin.join().unwrap());
        let errors: Vec<_> = ends.iter().filter_map(|end| end.as_ref().err()).collect();
        assert_eq!(errors.len(), 1, "{errors:?}");
        let error = errors[0].to_string();
        assert!(error.contains("there is already a rank 1"), "{error}");
        assert_eq!(first.join().unwrap().unwrap().size(), 3);
        third.join().unwrap().unwrap();
    });
}

#[test]
fn rank_exit_is_detected_immediately() {
    let mut links = met(&Endpoint::Address(free_address()), 3);
    let waiting = links[0].receive(2, 5, 10);
    drop(links[2].send(0, 6, vec![1, 2, 3]));
    drop(links.pop());
    assert!(matches!(waiting.wait(LONG), Err(Error::Lost { rank: 2 })));
    // What it sent earlier is not lost.
    assert_eq!(links[0].receive(2, 6, 3).wait(LONG).unwrap(), [1, 2, 3]);
    assert!(matches!(links[1].receive(2, 5, 10).wait(LONG), Err(Error::Lost { rank: 2 })));
    // The other ranks continue.
    drop(links[1].send(0, 7, vec![4]));
    assert_eq!(links[0].receive(1, 7, 1).wait(LONG).unwrap(), [4]);
}

/// Not a test itself: a rank in its own process, for the tests below.
#[test]
#[ignore = "child-process: the tests below start it"]
fn rank_as_a_process() {
    let Ok(mode) = env::var("NEUROSHARD_TEST_MODE") else { return };
    let mpi = LOADER;
    let how = StartOptions { run_dir: env::temp_dir(), timeout: LONG, mpi };
    let job = match neuroshard_collective::start(&how) {
        Ok(job) => job,
        Err(error) => {
            eprintln!("{error}");
            std::process::exit(3);
        }
    };
    let world = &job.world;
    let last = job.world.size() - 1;
    world.barrier().unwrap();
    // The last rank must not end the job while another is still in the barrier.
    if world.rank() == last {
        (0..last).for_each(|rank| drop(world.receive(rank, 4, 1).wait(LONG).unwrap()));
    } else {
        drop(world.send(last, 4, vec![0]));
    }
    println!("up, {} ranks over {}", world.size(), job.transport);
    if world.rank() == last {
        match mode.as_str() {
            "abort" => world.abort(9),
            "panic" => panic!("rank {last} panics on purpose"),
            "done" => return,
            _ => thread::sleep(LONG),
        }
    }
    let error = match world.receive(last, 3, 1).wait(LONG) {
        Err(error) => error,
        Ok(_) => unreachable!("nothing was sent"),
    };
    eprintln!("rank {} noticed: {error}", world.rank());
    std::process::exit(7);
}

fn spawn(mode: &str, rank: usize, ranks: usize, rendezvous: &str) -> Child {
    Command::new(env::current_exe().unwrap())
        .args(["--exact", "socket::rank_as_a_process", "--ignored", "--nocapture"])
        .env("NEUROSHARD_TEST_MODE", mode)
        .env("NEUROSHARD_RENDEZVOUS", rendezvous)
        .env("NEUROSHARD_RANK", rank.to_string())
        .env("NEUROSHARD_RANKS", ranks.to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

fn processes(mode: &str, dir: &Path) -> Vec<Child> {
    let rendezvous = format!("file://{}", dir.join("meet").display());
    (0..3).map(|rank| spawn(mode, rank, 3, &rendezvous)).collect()
}

fn ends(children: Vec<Child>) -> Vec<(Option<i32>, String)> {
    let text = |output: Output| {
        let both = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8_lossy(&both).into_owned())
    };
    children.into_iter().map(|child| text(child.wait_with_output().unwrap())).collect()
}

#[test]
fn an_abort_ends_every_process_with_its_code() {
    let dir = tempfile::tempdir().unwrap();
    for (code, text) in ends(processes("abort", dir.path())) {
        assert_eq!(code, Some(9), "{text}");
    }
}

#[test]
fn a_panic_ends_every_process() {
    let dir = tempfile::tempdir().unwrap();
    for (code, text) in ends(processes("panic", dir.path())) {
        assert_eq!(code, Some(101), "{text}");
    }
}

#[test]
fn killed_process_is_reported_by_the_other_ranks() {
    let dir = tempfile::tempdir().unwrap();
    let mut children = processes("wait", dir.path());
    let mut last = children.pop().unwrap();
    // The rank is killed when it prints that all are connected.
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(last.stdout.take().unwrap()));
    assert!(lines.any(|line| line.unwrap().contains("up, 3 ranks over sockets")));
    last.kill().unwrap();
    last.wait().unwrap();
    for (code, text) in ends(children) {
        assert_eq!(code, Some(7), "{text}");
        assert!(text.contains("noticed: rank 2 is gone"), "{text}");
    }
}
