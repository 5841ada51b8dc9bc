//! Locations in the repository and in cargo's target directory. All paths are absolute.

use std::env;
use std::path::{Path, PathBuf};

use crate::Result;
use crate::process::{Run, cmd};

/// Returns the root of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is inside the repository")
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

/// Returns whether this is a run of `scripts/test.sh --full`.
pub fn is_full_run() -> bool {
    env::var_os("NEUROSHARD_TEST_FULL").is_some_and(|value| !value.is_empty())
}
