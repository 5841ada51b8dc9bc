//! The build that the steps of `--all` share, and what it produced.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::process::{cmd, read_file};
use crate::{Result, workspace};

/// Returns the directory in which scripts find each integration test's binary by its name.
pub fn test_binary_dir() -> PathBuf {
    workspace::target().join("test-binaries")
}

fn messages_file() -> PathBuf {
    test_binary_dir().join("build.json")
}

/// Builds every target of the workspace.
pub fn build() -> Result {
    let dir = test_binary_dir();
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    let build = Build::run(&["--workspace", "--all-targets", "--keep-going"])?;
    fs::create_dir_all(&dir)?;
    for binary in build.test_binaries().filter(|binary| binary.kind == "test") {
        symlink(binary.path, dir.join(binary.name))
            .map_err(|error| format!("is the test name `{}` unique? {error}", binary.name))?;
    }
    Ok(fs::write(messages_file(), serde_json::to_string(&build.messages)?)?)
}

/// Returns the text of a compiler message, if it is an error.
fn compiler_error(message: &Value) -> Option<&str> {
    let diagnostic = &message["message"];
    diagnostic["level"].as_str().filter(|level| level.starts_with("error"))?;
    diagnostic["rendered"].as_str()
}

/// Cargo's JSON messages from a successful build.
pub struct Build {
    messages: Vec<Value>,
}

/// An executable that the build produced.
pub struct Binary<'a> {
    /// The name of its cargo target.
    pub name: &'a str,
    /// `lib` or `bin` for unit tests, else `test`, `bench` or `example`.
    pub kind: &'a str,
    /// The absolute path of the executable.
    pub path: &'a Path,
    package_dir: &'a Path,
}

impl Binary<'_> {
    /// Returns a command that runs it in its package's directory, as cargo would.
    pub fn command(&self) -> Command {
        let mut command = cmd!(self.path);
        command.current_dir(self.package_dir);
        command
    }
}

impl Build {
    /// Runs `cargo build` and prints the compiler's errors.
    fn run(arguments: &[&str]) -> Result<Self> {
        let mut cargo = cmd!("cargo", "build", "--locked", "--message-format=json");
        let mut child = cargo.args(arguments).stdout(Stdio::piped()).spawn()?;
        let mut messages = Vec::new();
        for line in BufReader::new(child.stdout.take().ok_or("cargo has no stdout")?).lines() {
            let message = serde_json::from_str(&line?)?;
            if let Some(error) = compiler_error(&message) {
                eprint!("{error}");
            }
            messages.push(message);
        }
        if !child.wait()?.success() {
            return Err("the build failed".into());
        }
        Ok(Self { messages })
    }

    /// Loads the result of the last `build` step.
    pub fn load() -> Result<Self> {
        let json = read_file(messages_file())
            .map_err(|error| format!("run `cargo xtask test build` first: {error}"))?;
        Ok(Self { messages: serde_json::from_str(&json)? })
    }

    /// Runs `cargo build`, unless this is a step of `cargo xtask test`, which has built everything.
    /// A build of fewer targets there could select other features, and compile for minutes.
    pub fn load_or_run(arguments: &[&str]) -> Result<Self> {
        match std::env::var_os("NEUROSHARD_TESTS") {
            Some(_) => Self::load(),
            None => Self::run(arguments),
        }
    }

    /// Returns the `OUT_DIR` of every build script.
    pub fn out_dirs(&self) -> impl Iterator<Item = &Path> {
        self.messages.iter().filter_map(|message| message["out_dir"].as_str()).map(Path::new)
    }

    /// Returns the binaries of unit tests and integration tests.
    pub fn test_binaries(&self) -> impl Iterator<Item = Binary<'_>> {
        self.binaries(true).filter(|binary| ["lib", "bin", "test"].contains(&binary.kind))
    }

    /// Returns the benchmarks' binaries.
    pub fn benchmarks(&self) -> impl Iterator<Item = Binary<'_>> {
        self.binaries(true).filter(|binary| binary.kind == "bench")
    }

    /// Returns the examples' binaries.
    pub fn examples(&self) -> impl Iterator<Item = Binary<'_>> {
        self.binaries(false).filter(|binary| binary.kind == "example")
    }

    fn binaries(&self, in_test_mode: bool) -> impl Iterator<Item = Binary<'_>> {
        let messages = self.messages.iter();
        messages.filter(move |it| it["profile"]["test"] == in_test_mode).filter_map(|message| {
            Some(Binary {
                name: message["target"]["name"].as_str()?,
                kind: message["target"]["kind"][0].as_str()?,
                path: Path::new(message["executable"].as_str()?),
                package_dir: Path::new(message["manifest_path"].as_str()?).parent()?,
            })
        })
    }
}
