//! Runs other programs. Every error names the command that failed.

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::{Result, tools};

/// Builds a [`Command`] from a program and arguments of mixed types (`&str`, `String`, `&Path`).
macro_rules! cmd {
    ($program:expr $(, $argument:expr)* $(,)?) => {{
        #[allow(unused_mut)]
        let mut command = $crate::process::command($program);
        $(command.arg($argument);)*
        command
    }};
}
pub(crate) use cmd;

/// Creates a command that has the installed tools on its `PATH`.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", search_path());
    // `cargo xtask` sets these. Some build scripts watch them, so a nested cargo would rebuild.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// Returns `PATH` with the installed tools in front.
pub fn search_path() -> OsString {
    let inherited = env::var_os("PATH").unwrap_or_default();
    let bin = tools::bin_dir();
    if env::split_paths(&inherited).any(|dir| dir == bin) {
        return inherited;
    }
    let mut path = bin.into_os_string();
    path.push(":");
    path.push(inherited);
    path
}

/// Ways to run a [`Command`] to its end.
pub trait Run {
    /// Runs it with our stdout and stderr. Fails unless it exits with 0.
    fn run(&mut self) -> Result;

    /// Returns its stdout without trailing whitespace. Fails, with its stderr in the message,
    /// unless it exits with 0.
    fn read(&mut self) -> Result<String>;

    /// Runs it silently and returns whether it started and exited with 0.
    fn succeeds(&mut self) -> bool;
}

impl Run for Command {
    fn run(&mut self) -> Result {
        let status = self.status().map_err(|error| format!("{}: {error}", describe(self)))?;
        if !status.success() {
            return Err(format!("{} failed ({status})", describe(self)).into());
        }
        Ok(())
    }

    fn read(&mut self) -> Result<String> {
        let output = self.output().map_err(|error| format!("{}: {error}", describe(self)))?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let status = output.status;
            return Err(format!("{} failed ({status})\n{stderr}", describe(self)).into());
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
    }

    fn succeeds(&mut self) -> bool {
        self.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.status().is_ok_and(|status| status.success())
    }
}

fn describe(command: &Command) -> String {
    let mut words = vec![command.get_program().to_string_lossy()];
    words.extend(command.get_args().map(|argument| argument.to_string_lossy()));
    format!("`{}`", words.join(" "))
}

/// Looks a program up among the installed tools and in `PATH`.
pub fn which(program: &str) -> Option<PathBuf> {
    env::split_paths(&search_path()).map(|dir| dir.join(program)).find(|file| file.is_file())
}

/// Reads a text file. The error names the file.
pub fn read_file(path: impl AsRef<Path>) -> Result<String> {
    let path = path.as_ref();
    std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()).into())
}

/// A new directory that is removed on drop.
pub struct TempDir(PathBuf);

impl TempDir {
    /// Creates the directory under `TMPDIR`.
    pub fn new() -> Result<Self> {
        Self::new_in(env::temp_dir())
    }

    /// Creates the directory under `parent`.
    pub fn new_in(parent: impl AsRef<Path>) -> Result<Self> {
        Ok(Self(cmd!("mktemp", "-d", parent.as_ref().join("xtask.XXXXXX")).read()?.into()))
    }

    /// Returns its absolute path.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
