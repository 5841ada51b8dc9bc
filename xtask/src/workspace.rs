//! Locations in the repository and in cargo's target directory. All paths are absolute.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use crate::Result;
use crate::process::{Run, cmd};
use crate::test::build::Build;

/// Returns the root of the repository.
pub fn root() -> &'static Path {
    // The path at compile time is only a fallback: cargo does not rebuild a checkout that moved.
    static ROOT: LazyLock<PathBuf> = LazyLock::new(|| {
        let current = env::current_dir().unwrap_or_default();
        let mut candidates = current.ancestors().chain(Path::new(XTASK_DIR).ancestors());
        let root = candidates.find(|dir| dir.join("xtask/src/workspace.rs").is_file());
        root.expect("xtask runs inside its repository").to_owned()
    });
    const XTASK_DIR: &str = env!("CARGO_MANIFEST_DIR");
    &ROOT
}

/// Returns cargo's target directory.
pub fn target() -> PathBuf {
    root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()))
}

/// Returns the `neuroshard` under test: `NEUROSHARD_BIN`, or else a fresh debug build.
pub fn program() -> Result<PathBuf> {
    if let Some(program) = env::var_os("NEUROSHARD_BIN") {
        return Ok(root().join(program));
    }
    cmd!("cargo", "build", "--locked").run()?;
    Ok(target().join("debug/neuroshard"))
}

/// Returns a command that runs the test binary `name` in its package's directory, as cargo would.
/// The binary is built first, unless `cargo xtask test` has done that.
pub fn test_command(name: &str) -> Result<Command> {
    let build = Build::load_or_run(&["--test", name])?;
    let binary = build.test_binaries().find(|binary| binary.name == name);
    Ok(binary.ok_or(format!("there is no test binary `{name}`"))?.command())
}

/// Returns whether this is a run of `scripts/test.sh --full`.
pub fn is_full_run() -> bool {
    env::var_os("NEUROSHARD_TEST_FULL").is_some_and(|value| !value.is_empty())
}
