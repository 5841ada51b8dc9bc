//! The basic tier: what `scripts/test.sh` runs without arguments.
//!
//! It uses plain `cargo test`, so it installs nothing, and it reuses the quickstart's build.

use std::process::Command;

use crate::Result;
use crate::process::{Run, cmd};

/// Printed before the first step.
pub const INTRODUCTION: &str = "\
Testing every crate, and one end-to-end case of each main system. Most of the time goes into
compiling; target/steps/basic-build.log shows its progress.";

/// Printed after the summary.
pub const WHAT_ALL_ADDS: &str = "\
`scripts/test.sh --all` adds the rest of what CI runs:
  * the other test suites: datasets, checkpoints, collectives, and all end-to-end cases;
  * real MPI and Slurm, and federations on networks that fail (these need root);
  * the CUDA kernels on an emulator;
  * transformers, PEFT, llama.cpp, OpenAI's client and a browser, which it installs;
  * every command in the docs, and rustfmt, clippy and rustdoc.
It takes up to an hour on two cores.";

/// Every crate's unit tests, and the suites for what everything else rests on: the kernels and the
/// model against f64, robust aggregation, and the ledger with its consensus.
const CRATE_TARGETS: &[&str] =
    &["--lib", "--test=ops", "--test=numerics", "--test=aggregate", "--test=protocol"];
const SMOKE_TARGETS: &[&str] = &["--test=smoke"];

/// Compiles the program and all tests of this tier.
pub fn build() -> Result {
    cargo_test().args(CRATE_TARGETS).args(SMOKE_TARGETS).arg("--no-run").run()
}

/// Runs the tests of [`CRATE_TARGETS`].
pub fn crate_tests() -> Result {
    run(CRATE_TARGETS)
}

/// Runs tests/smoke, which starts the program as a user would.
pub fn smoke_tests() -> Result {
    run(SMOKE_TARGETS)
}

fn run(targets: &[&str]) -> Result {
    // The output of passing tests has their skips.
    cargo_test().args(targets).args(["--no-fail-fast", "--", "--show-output"]).run()
}

/// Selecting fewer packages would select other features of the dependencies, and rebuild them.
fn cargo_test() -> Command {
    cmd!("cargo", "test", "--locked", "--workspace")
}
