//! `simulate`: long searches with the protocol simulator.
//!
//! It builds a copy of the workspace in `target/simulate`, which can be patched without touching
//! the sources. `NEUROSHARD_SIMULATOR_TRACE=1` prints every block.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::{Run, cmd};
use crate::{Result, workspace};

const USAGE: &str = "usage:
  cargo xtask simulate seeds COUNT [FIRST]   check the invariants on COUNT seeds
  cargo xtask simulate planted [NAME...]     check that the search finds each planted bug
  cargo xtask simulate test [ARGUMENT...]    run the protocol's tests with these arguments";

/// Patches whose names start with the invariant that they break, such as `i3-`.
const PLANTED: &str = "crates/protocol/tests/protocol/simulator/planted";
/// A planted bug must be found within this many seeds. They are tried in batches.
const PLANTED_SEEDS: usize = 200;
const BATCH: usize = 5;

/// The cargo settings that make a search a third faster.
const SETTINGS: &str = "xtask/simulate.toml";

pub fn run(arguments: &[String]) -> Result {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["seeds", count] => search(&copy_sources()?, count, "0").run(),
        ["seeds", count, first] => search(&copy_sources()?, count, first).run(),
        ["test", ref arguments @ ..] => tests(&copy_sources()?).args(arguments).run(),
        ["planted"] => planted_names()?.iter().try_for_each(|name| find_planted(name)),
        ["planted", ref names @ ..] => names.iter().try_for_each(|name| find_planted(name)),
        _ => Err(USAGE.into()),
    }
}

/// Updates the copy, which undoes any patch, and returns its path. Unchanged files keep their time
/// stamps, so cargo does not rebuild them.
fn copy_sources() -> Result<PathBuf> {
    let copy = workspace::target().join("simulate");
    let files = cmd!("git", "ls-files", "--cached", "--others", "--exclude-standard").read()?;
    for file in files.lines().filter(|file| Path::new(file).is_file()) {
        let content = fs::read(file)?;
        let destination = copy.join(file);
        if fs::read(&destination).is_ok_and(|old| old == content) {
            continue;
        }
        fs::create_dir_all(destination.parent().unwrap_or(&copy))?;
        fs::write(destination, content)?;
    }
    Ok(copy)
}

fn tests(copy: &Path) -> Command {
    let mut cargo = cmd!("cargo", "test", "--quiet", "--locked", "--target-dir", "target");
    cargo.args(["--config", SETTINGS]);
    cargo.args(["--package", "neuroshard-protocol", "--test", "protocol", "--"]).current_dir(copy);
    cargo
}

fn search(copy: &Path, count: &str, first_seed: &str) -> Command {
    let mut command = tests(copy);
    command.args(["--nocapture", "random_federations"]);
    command.env("NEUROSHARD_TEST_CASES", count).env("NEUROSHARD_TEST_SEED", first_seed);
    command
}

fn planted_names() -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(PLANTED).map_err(|error| format!("{PLANTED}: {error}"))? {
        if let Some(name) = entry?.file_name().to_string_lossy().strip_suffix(".patch") {
            names.push(name.to_owned());
        }
    }
    names.sort();
    Ok(names)
}

/// Prints the first seed that violates the patch's invariant, and fails if there is none.
fn find_planted(name: &str) -> Result {
    let copy = copy_sources()?;
    let patch = workspace::root().join(PLANTED).join(format!("{name}.patch"));
    cmd!("patch", "--quiet", "--no-backup-if-mismatch", "-p1", "--input", patch)
        .current_dir(&copy)
        .run()?;

    let invariant = name.split('-').next().unwrap_or_default().to_uppercase();
    let is_violation =
        |line: &&str| line.starts_with("seed ") && line.contains(&format!(": {invariant}: "));
    // Fails if the patched sources do not compile.
    tests(&copy).arg("--list").read()?;
    for first in (0..PLANTED_SEEDS).step_by(BATCH) {
        let output = search(&copy, &BATCH.to_string(), &first.to_string()).output()?;
        if let Some(violation) = String::from_utf8_lossy(&output.stdout).lines().find(is_violation)
        {
            println!("{name}: {violation}");
            return Ok(());
        }
    }
    Err(format!("{name}: no seed violates {invariant}").into())
}
