//! `check-emulator [--planted N|all]`: runs the CUDA kernels on the emulator.
//!
//! 1. The `cuda` tests run on the emulator, which records their launches. The program, a federation
//!    member and the NCCL collectives run on the stand-in for NVIDIA's driver.
//! 2. The launches are replayed with other thread orders, and under sanitizers.
//! 3. Bugs are planted in the kernels, and the replays must catch each: three bugs drawn with
//!    `NEUROSHARD_TEST_SEED`, or all in a full run.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use super::{TOOLKIT, planted};
use crate::Result;
use crate::process::{Run, cmd, which};
use crate::skips::skip;
use crate::workspace::{self, is_full_run};

/// Where the scripts in `scripts/cuda` build the emulator.
pub(super) const OUT: &str = "target/emulator";
pub(super) const BUILD_SCRIPT: &str = "scripts/cuda/build-emulator.sh";
const TRACE: &str = "target/emulator/trace";
/// A kernel that deadlocks would otherwise run forever.
const REPLAY_TIMEOUT_S: &str = "600";

/// One way to replay the recorded launches.
pub(super) struct Replay {
    pub name: &'static str,
    /// A target of [`BUILD_SCRIPT`].
    pub program: &'static str,
    /// The directory of the program's object files.
    pub objects: &'static str,
    arguments: &'static [&'static str],
}

const fn in_order(name: &'static str, arguments: &'static [&'static str]) -> Replay {
    Replay { name, program: "replay", objects: "plain.objects", arguments }
}

/// From the cheapest to the most expensive.
pub(super) const REPLAYS: &[Replay] = &[
    in_order("ascending order", &["--order", "ascending"]),
    in_order("descending order", &["--order", "descending"]),
    in_order("random order", &["--order", "random"]),
    Replay {
        name: "ThreadSanitizer",
        program: "replay_tsan",
        objects: "tsan.objects",
        // A few small launches of a kernel expose a race as well as many.
        arguments: &["--max-threads", "8192", "--per-kernel", "3"],
    },
    Replay {
        name: "AddressSanitizer and UndefinedBehaviorSanitizer",
        program: "replay_asan",
        objects: "asan.objects",
        arguments: &["--per-kernel", "12"],
    },
];

impl Replay {
    /// The command that runs this replay with the program in `dir`.
    pub fn command(&self, dir: &Path) -> Command {
        let mut command = cmd!("timeout", REPLAY_TIMEOUT_S, dir.join(self.program), TRACE);
        command
            .args(self.arguments)
            .env("ASAN_OPTIONS", "detect_leaks=0")
            .env("UBSAN_OPTIONS", "halt_on_error=1:print_stacktrace=1")
            .env("TSAN_OPTIONS", "halt_on_error=1:exitcode=66");
        command
    }
}

pub fn run(arguments: &[String]) -> Result {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let planted_bugs = match arguments[..] {
        [] if !is_full_run() => 3,
        [] | ["--planted", "all"] => usize::MAX,
        ["--planted", count] => count.parse().map_err(|_| format!("{count} is not a number"))?,
        _ => return Err("usage: cargo xtask check-emulator [--planted N|all]".into()),
    };
    if let Some(missing) = missing_tool() {
        skip("no-emulator", missing);
        // A real GPU may still be there.
        workspace::test_command("cuda")?.arg("--show-output").run()?;
        return workspace::test_command("gpu")?.arg("--show-output").run();
    }
    cmd!(BUILD_SCRIPT, "library", "replay", "replay_asan", "replay_tsan").run()?;
    cmd!("scripts/cuda/build-standin.sh").run()?;

    record_launches()?;
    run_on_standin()?;
    for replay in REPLAYS {
        println!("-- {}", replay.name);
        replay.command(Path::new(OUT)).run()?;
    }
    planted::check(planted_bugs)
}

fn missing_tool() -> Option<&'static str> {
    if which("g++").is_none() {
        return Some("g++ is missing (apt install g++)");
    }
    let has_headers = |toolkit: &Path| toolkit.join("include/cuda_bf16.h").is_file();
    let has_own_toolkit = env::var_os("CUDA_HOME").is_some_and(|dir| has_headers(dir.as_ref()));
    if !has_own_toolkit && !has_headers(Path::new(TOOLKIT)) {
        return Some("CUDA's headers are missing (scripts/setup-cuda.sh)");
    }
    None
}

fn absolute(name: &str) -> PathBuf {
    workspace::root().join(OUT).join(name)
}

/// Returns a command for a test binary, which fails unless it finds the emulator.
fn on_emulator(tests: &str) -> Result<Command> {
    let mut command = workspace::test_command(tests)?;
    command.env("NEUROSHARD_EMULATOR", absolute("libneuroshard_emulator.so"));
    Ok(command)
}

/// Runs the `cuda` and `gpu` tests. Only the first are recorded: training uses the same kernels.
fn record_launches() -> Result {
    fs::remove_file(TRACE).ok();
    on_emulator("cuda")?
        .arg("--show-output")
        .env("NEUROSHARD_EMULATOR_TRACE", workspace::root().join(TRACE))
        .run()?;
    if !fs::metadata(TRACE).is_ok_and(|trace| trace.len() > 0) {
        return Err("the tests recorded no launch".into());
    }
    on_emulator("gpu")?.arg("--show-output").run()
}

fn run_on_standin() -> Result {
    println!("-- collectives over NCCL");
    let ranks = if is_full_run() { "4" } else { "2" };
    with_eight_a100s("collective")?.args(["nccl", "--ranks", ranks]).run()?;

    println!("-- rounds, private steps and disputes");
    with_eight_a100s("train")?.args(["--ignored", "--show-output", "gpu::"]).run()?;

    println!("-- a member of a federation");
    // The emulator is slow, so most tests wait for a full run.
    let filter: &[&str] =
        if is_full_run() { &["member_trainer::"] } else { &["member_trainer::a_gpu_member"] };
    with_eight_a100s("federation")?.args(["--include-ignored", "--show-output"]).args(filter).run()
}

fn with_eight_a100s(tests: &str) -> Result<Command> {
    let mut command = on_emulator(tests)?;
    command
        .env_remove("CUDA_VISIBLE_DEVICES")
        .env("LD_LIBRARY_PATH", absolute("standin"))
        .env("NEUROSHARD_NCCL", absolute("standin"))
        .env("STANDIN_GPU", "a100")
        .env("STANDIN_GPUS", "8")
        .env("NEUROSHARD_TEST_DEVICE", "cuda");
    Ok(command)
}
