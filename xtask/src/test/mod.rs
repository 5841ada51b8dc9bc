//! `cargo xtask test`: runs the checks in parallel and reports what failed and what was skipped.

mod actions;
mod basic;
pub mod build;
mod report;
mod schedule;
mod steps;
mod unrun;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{env, fs};

use self::report::Report;
use self::steps::{STEPS, Slot, Step, Tier};
use crate::skips::Policy;
use crate::{Result, workspace};

const USAGE: &str = "\
Usage: scripts/test.sh [--all | --full | STEP...] [OPTIONS]     (or: cargo xtask test ...)

Without arguments, tests every crate and runs one end-to-end case of each main system. That needs
only Rust and a C compiler. The logs are in target/steps.

  --all        run everything that CI runs, with a random sample of the long sweeps. This installs
               the tools that are missing, and the network labs need root
  --full       also run the complete sweeps, fuzzing, and Arm under qemu
  STEP...      run only these steps and their prerequisites
  --skip STEP  leave a step out, even if another needs it
  --list       list the steps that would run
  --seed N     repeat the sample of an earlier run
  --strict     fail on any skip that is not listed in .ci/allowed-skips.txt, as CI does";

#[derive(Default)]
struct Options {
    tier: Tier,
    strict: bool,
    list: bool,
    seed: Option<u64>,
    only: Vec<&'static str>,
    skipped: Vec<&'static str>,
}

impl Options {
    fn parse(arguments: &[String]) -> Result<Self> {
        let mut options = Self::default();
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().ok_or(format!("{argument} needs a value"));
            match argument.as_str() {
                "--all" => options.tier = options.tier.max(Tier::All),
                "--full" => options.tier = Tier::Full,
                "--strict" => options.strict = true,
                "--list" => options.list = true,
                "--seed" => {
                    options.seed = Some(value()?.parse().map_err(|_| "--seed needs a number")?);
                }
                "--skip" => options.skipped.push(steps::find(value()?)?.name),
                flag if flag.starts_with('-') => {
                    return Err(format!("unknown option {flag}\n\n{USAGE}").into());
                }
                name => options.only.push(steps::find(name)?.name),
            }
        }
        Ok(options)
    }

    /// Returns the steps to run, in the order of [`STEPS`].
    fn select(&self) -> Result<Vec<&'static Step>> {
        let mut names = BTreeSet::new();
        let mut wanted = self.only.clone();
        while let Some(name) = wanted.pop() {
            if !self.skipped.contains(&name) && names.insert(name) {
                wanted.extend(steps::find(name)?.after);
            }
        }
        if self.only.is_empty() {
            // The search for unrun tests makes sense only if no step is left out.
            let applies = |step: &&Step| step.slot != Slot::Last || self.skipped.is_empty();
            let steps = STEPS.iter().filter(|step| step.is_in(self.tier)).filter(applies);
            names.extend(steps.map(|step| step.name));
        }
        names.retain(|name| !self.skipped.contains(name));
        if names.is_empty() {
            return Err("no step is selected".into());
        }
        Ok(STEPS.iter().filter(|step| names.contains(step.name)).collect())
    }
}

/// `cargo xtask test`
pub fn run(arguments: &[String]) -> Result {
    if arguments.iter().any(|argument| argument == "--help" || argument == "-h") {
        println!("{USAGE}");
        return Ok(());
    }
    let options = Options::parse(arguments)?;
    let steps = options.select()?;
    if options.list {
        for step in steps {
            println!("{:<20} {}", step.name, step.about);
        }
        return Ok(());
    }
    let policy = if options.strict { Policy::strict()? } else { Policy::Lenient };
    let seed = options.seed.unwrap_or(SystemTime::UNIX_EPOCH.elapsed()?.subsec_micros().into());
    let is_basic = options.tier == Tier::Basic && options.only.is_empty();
    if is_basic {
        println!("{}", basic::INTRODUCTION);
    } else {
        println!("the seed of the samples is {seed} (--seed {seed} repeats them)");
    }
    if log_dir().exists() {
        fs::remove_dir_all(log_dir())?;
    }
    fs::create_dir_all(log_dir())?;

    let mut report = Report::new(policy);
    schedule::run(&steps, &environment(&options, &steps, seed)?, &mut report)?;
    print!("{}", report.summary());
    if is_basic {
        println!("\n{}", basic::WHAT_ALL_ADDS);
    }
    if !report.has_passed() {
        // An error message would follow the summary's last line, which is for machines.
        std::process::exit(1);
    }
    Ok(())
}

/// `cargo xtask step NAME`, which is also how the scheduler starts each step.
pub fn run_step(arguments: &[String]) -> Result {
    let [name] = arguments else { return Err("usage: cargo xtask step NAME".into()) };
    steps::find(name)?.run()
}

/// Environment variables, as names and values.
type Environment = Vec<(&'static str, OsString)>;

/// Returns the variables that every step gets.
fn environment(options: &Options, steps: &[&Step], seed: u64) -> Result<Environment> {
    let xtask = env::current_exe()?;
    let debug = workspace::target().join("debug");
    let tools: Vec<_> = steps.iter().flat_map(|step| step.tools).copied().collect();
    let mut variables: Environment = vec![
        ("XTASK", xtask.clone().into()),
        // Another wrapper, such as sccache, stays. The tests then take longer to compile.
        ("RUSTC_WRAPPER", env::var_os("RUSTC_WRAPPER").unwrap_or(xtask.into())),
        (actions::TOOLS_VARIABLE, tools.join(" ").into()),
        ("NEUROSHARD", debug.join("neuroshard").into()),
        ("NEUROSHARD_BIN", debug.join("neuroshard").into()),
        ("NETSIM", debug.join("examples/netsim").into()),
        ("STAND_IN_HUB", debug.join("examples/hub").into()),
        ("NEUROSHARD_TESTS", build::test_binary_dir().into()),
        ("NEUROSHARD_TEST_SEED", seed.to_string().into()),
        // On a GPU, new runs would default to other arithmetic and miss the hashes
        // that tests expect. scripts/bench/gpu_check.py tests real GPUs.
        ("CUDA_VISIBLE_DEVICES", "".into()),
        ("CARGO_TERM_COLOR", "never".into()),
    ];
    if options.tier == Tier::Full {
        variables.push(("NEUROSHARD_TEST_FULL", "1".into()));
    }
    Ok(variables)
}

fn log_dir() -> PathBuf {
    workspace::target().join("steps")
}

/// Reads a log, which need not be valid UTF-8.
fn read_log(path: &Path) -> String {
    match fs::read(path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) => format!("SKIPPED unreadable-log: {}: {error}\n", path.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(line: &str) -> Result<Vec<&'static str>> {
        let arguments: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        Ok(Options::parse(&arguments)?.select()?.iter().map(|step| step.name).collect())
    }

    #[test]
    fn named_steps_bring_their_prerequisites() {
        assert_eq!(select("examples").unwrap(), ["cuda-compiler", "build", "examples"]);
        assert_eq!(select("examples --skip build").unwrap(), ["examples"]);
    }

    #[test]
    fn a_selection_that_matches_nothing_is_an_error() {
        for line in ["exampels", "--skip exampels", "format --skip format", "--seed", "--fulll"] {
            assert!(select(line).is_err(), "{line}");
        }
    }

    #[test]
    fn only_complete_runs_look_for_unrun_tests() {
        assert!(select("--all --strict").unwrap().contains(&"unrun-tests"));
        assert!(select("--full").unwrap().contains(&"unrun-tests"));
        assert!(!select("").unwrap().contains(&"unrun-tests"));
        assert!(!select("--all --skip emulator").unwrap().contains(&"unrun-tests"));
    }

    #[test]
    fn the_default_is_the_basic_tier() {
        assert_eq!(select("").unwrap(), ["basic-build", "smoke-tests", "basic-tests"]);
    }

    #[test]
    fn a_full_run_adds_steps() {
        let normal = select("--all").unwrap();
        let full = select("--full").unwrap();
        assert!(normal.iter().all(|step| full.contains(step)));
        assert!(full.contains(&"fuzz") && !normal.contains(&"fuzz"));
    }
}
