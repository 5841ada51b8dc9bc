//! All benchmarks, in one executable: `cargo bench --bench suite [-- NAME [ARGUMENTS...]]`.
//!
//! Without a name it runs each in turn. As a test (`cargo test --benches`), every benchmark runs
//! once with tiny inputs.

mod aggregate;
mod checkpoint;
mod codec;
mod data;
mod gemm;
mod ledger;
mod ops;
mod round;
mod train_step;

use std::env;
use std::os::unix::process::CommandExt;
use std::process::Command;

const BENCHMARKS: &[(&str, fn())] = &[
    ("aggregate", aggregate::main),
    ("checkpoint", checkpoint::main),
    ("codec", codec::main),
    ("data", data::main),
    ("gemm", gemm::main),
    ("ledger", ledger::main),
    ("ops", ops::main),
    ("round", round::main),
    ("train_step", train_step::main),
];

/// Names the benchmark of this process. It cannot stay an argument: criterion and the benchmarks
/// parse the command line themselves.
const SELECTED: &str = "NEUROSHARD_BENCHMARK";

fn main() {
    let find = |name: &str| BENCHMARKS.iter().find(|(known, _)| *known == name);
    if let Ok(name) = env::var(SELECTED) {
        return find(&name).expect("a known benchmark").1();
    }
    let arguments: Vec<String> = env::args().skip(1).collect();
    let command = |name: &str, arguments: &[String]| {
        let mut command = Command::new(env::current_exe().unwrap());
        command.env(SELECTED, name).args(arguments);
        command
    };
    match arguments.split_first().filter(|(first, _)| !first.starts_with('-')) {
        Some((name, rest)) if find(name).is_some() => panic!("{}", command(name, rest).exec()),
        Some((name, _)) => {
            let known: Vec<_> = BENCHMARKS.iter().map(|(name, _)| *name).collect();
            panic!("there is no benchmark `{name}`; choose one of {}", known.join(", "));
        }
        // Each gets its own process, since some configure the global thread pool.
        None => {
            for (name, _) in BENCHMARKS {
                let status = command(name, &arguments).status().unwrap();
                assert!(status.success(), "{name}: {status}");
            }
        }
    }
}
