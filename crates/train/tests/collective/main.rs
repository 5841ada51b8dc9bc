//! Collectives between processes. There is no libtest here, because every rank is a process of this
//! program: `collective mpi`, `collective nccl [--ranks N]` or `collective processes`.
//! Without arguments it runs all three.

mod mpi;
mod nccl;
mod processes;

#[path = "../support/communicator_cases.rs"]
mod cases;
#[path = "../support/link_cases.rs"]
mod link_cases;
mod on_devices;
#[path = "../support/unix_link.rs"]
mod unix_link;

use std::env;
use std::process::Command;

use neuroshard_collective::mpi::LOADER;

const TRANSPORTS: [&str; 3] = ["processes", "nccl", "mpi"];

fn main() {
    // nextest lists the tests with `--list`, then with `--list --ignored`, and runs each with
    // `--exact NAME --nocapture`.
    let mut arguments: Vec<String> = env::args().skip(1).collect();
    arguments.retain(|argument| argument != "--exact" && argument != "--nocapture");
    let has_flag = |flag: &str| arguments.iter().any(|argument| argument == flag);
    if has_flag("--ignored") {
        return;
    }
    if has_flag("--list") {
        for name in TRANSPORTS {
            println!("{name}: test");
        }
        return;
    }
    match arguments.first().map(String::as_str) {
        Some("mpi") => mpi::main(LOADER),
        Some("nccl") => nccl::main(&arguments[1..]),
        Some("processes") => processes::main(&arguments[1..]),
        // Cargo may pass options for libtest, or a filter.
        _ => TRANSPORTS.into_iter().for_each(run_in_own_process),
    }
}

/// MPI installs a panic hook and can start only once, so transports do not share a process.
fn run_in_own_process(transport: &str) {
    let status = Command::new(env::current_exe().unwrap()).arg(transport).status().unwrap();
    assert!(status.success(), "{transport}: {status}");
}
