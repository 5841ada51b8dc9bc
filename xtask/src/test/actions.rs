//! What the steps do, unless that is a script or has a module of its own.

use std::env;

use super::build::Build;
use super::steps::EMULATOR_BINARIES;
use crate::process::{Run, TempDir, cmd};
use crate::skips::skip;
use crate::{Result, tools, workspace};

/// Tells the `tools` step what the selected steps need, as names separated by spaces.
pub const TOOLS_VARIABLE: &str = "XTASK_TOOLS";

#[rustfmt::skip]
pub const CLIPPY: &[&str] =
    &["cargo", "clippy", "--locked", "--workspace", "--all-targets", "--", "-Dwarnings"];
#[rustfmt::skip]
pub const CLIPPY_WITHOUT_FEDERATION: &[&str] =
    &["cargo", "clippy", "--locked", "-pneuroshard", "--no-default-features", "--", "-Dwarnings"];
pub const DOCTESTS: &[&str] =
    &["cargo", "test", "--locked", "--workspace", "--doc", "--no-fail-fast"];
pub const HF_CHECK: &[&str] = &["clients-python", "tests/clients/hf_check.py"];
pub const PEFT_CHECK: &[&str] = &["clients-python", "tests/clients/peft_check.py"];
pub const LM_EVAL_CHECK: &[&str] = &["clients-python", "tests/clients/lm_eval_check.py"];
pub const STRUCTURED_CHECK: &[&str] = &["clients-python", "tests/clients/structured_check.py"];
pub const REPLAY_CHECK: &[&str] = &["clients-python", "tests/clients/replay_check.py"];
pub const WANDB_CHECK: &[&str] = &["clients-python", "tests/clients/wandb_check.py"];
pub const GGUF_CHECK: &[&str] = &["python3", "tests/clients/gguf_check.py"];
pub const GPU_RECORDS: &[&str] = &["scripts/bench/gpu_records.py", "check"];

/// Installs tools while cargo builds, so that later steps do not wait for downloads.
pub fn install_tools() -> Result {
    let wanted = env::var(TOOLS_VARIABLE).ok();
    let is_wanted =
        |name: &&str| wanted.as_ref().is_none_or(|all| all.split(' ').any(|it| it == *name));
    tools::require(&Vec::from_iter(tools::names().filter(is_wanted)));
    Ok(())
}

/// Without the compiler the program has no GPU kernels, but everything else can be checked.
pub fn cuda_compiler() -> Result {
    if let Err(error) = cmd!("scripts/setup-cuda.sh").run() {
        skip("cuda-compiler", format!("no GPU kernel is compiled or checked: {error}"));
    }
    Ok(())
}

/// Advisories need RustSec's database from the network, so only a full run checks them.
pub fn cargo_deny() -> Result {
    let mut deny = cmd!("cargo-deny", "--workspace", "--log-level=error", "check");
    deny.args(["licenses", "bans", "sources"]);
    if workspace::is_full_run() {
        deny.arg("advisories");
    }
    deny.run()
}

/// Documents every library into `target/doc`, with warnings denied.
pub fn rustdoc() -> Result {
    let mut doc = cmd!("cargo", "doc", "--locked", "--workspace", "--lib", "--no-deps");
    doc.env("RUSTDOCFLAGS", "-Dwarnings").run()
}

pub fn book() -> Result {
    cmd!("mdbook", "build", "docs").run()?;
    cmd!("python3", "docs/tools/check_links.py", "target/book").run()
}

/// Only a full run waits for the dispute here, because the consortium has one too.
pub fn slow_links() -> Result {
    let dispute = if workspace::is_full_run() { "1" } else { "0" };
    cmd!("scripts/lab/slow-links.sh").env("DISPUTE", dispute).run()
}

pub fn stored() -> Result {
    let mut check = cmd!("tests/stored/check.sh");
    check.env("LOGS", workspace::target().join("steps/stored"));
    check.env("NEUROSHARD", workspace::program()?).run()
}

pub fn toy_reference_run() -> Result {
    let temp = TempDir::new()?;
    let mut script = cmd!("scripts/reference-run.py", "--toy", temp.path());
    script.args(["docs/internals/arithmetic.md", "docs/internals/design-decisions.md"]);
    script.env("NEUROSHARD_BIN", workspace::program()?).run()
}

pub fn toy_wall_clock() -> Result {
    let mut script = cmd!("scripts/bench/wall_clock.py", "toy", "LICENSE", "CONTRIBUTING.md");
    script.env("NEUROSHARD", workspace::program()?).run()
}

/// Runs every part from a bundle, as a machine without a checkout would.
pub fn gpu_check() -> Result {
    let temp = TempDir::new()?;
    let bundle = temp.path().join("bundle.tar");
    cmd!("scripts/gpu_bundle.sh", &bundle).env("NEUROSHARD_BIN", workspace::program()?).run()?;
    cmd!("tar", "-xf", bundle, "-C", temp.path()).run()?;
    let mut check = cmd!(temp.path().join("neuroshard-gpu/check"), "--dry-run", "--out");
    check.arg(workspace::target().join("steps/gpu-check")).env("PYTHON", "clients-python").run()
}

pub fn end_to_end_tests() -> Result {
    nextest("package(=neuroshard)")
}

pub fn crate_tests() -> Result {
    nextest("not package(=neuroshard)")
}

/// Runs the tests that match a nextest filterset, and fails if there are none.
fn nextest(filter: &str) -> Result {
    // Skipping all tests is no option, even on a developer's machine.
    tools::install("cargo-nextest")?;
    let mut filter = format!("({filter})");
    for binary in Build::load()?.test_binaries() {
        if EMULATOR_BINARIES.contains(&binary.name) {
            filter += &format!(" - binary(={})", binary.name);
        }
    }
    let profile = if workspace::is_full_run() { "full" } else { "default" };
    let mut nextest = cmd!("cargo", "nextest", "run", "--locked", "--workspace", "-E", filter);
    nextest.args(["--profile", profile, "--no-tests=fail", "--no-fail-fast", "--retries=0"]);
    // The output of passing tests has their skips.
    nextest.args(["--status-level=pass", "--success-output=immediate", "--failure-output=final"]);
    nextest.env("LD_LIBRARY_PATH", tools::library_path()?);
    nextest.run()
}

/// Without `--bench`, a benchmark runs each of its cases once.
pub fn benchmarks() -> Result {
    let build = Build::load()?;
    if build.benchmarks().next().is_none() {
        return Err("the build has no benchmarks".into());
    }
    build.benchmarks().try_for_each(|benchmark| benchmark.command().run())
}

/// Runs every example. `generate` and `audit` use the run that `train` creates, and any other
/// example gets a new directory as its argument.
pub fn examples() -> Result {
    let build = Build::load()?;
    let temp = TempDir::new()?;
    let run = temp.path().join("run");
    let train = build.examples().find(|example| example.name == "train");
    train.ok_or("there is no example `train`")?.command().arg(&run).run()?;
    for example in build.examples() {
        let mut command = example.command();
        match example.name {
            // netsim and hub serve the labs. The tests of the network run flood's code.
            "train" | "netsim" | "hub" | "flood" => continue,
            "audit" => command.arg(&run),
            "generate" => command.arg(&run).arg("Once upon a time"),
            other => command.arg(temp.path().join(other)),
        };
        println!("-- {}", example.name);
        command.run()?;
    }
    Ok(())
}
