//! xtask as cargo's `RUSTC_WORKSPACE_WRAPPER`, so that one build serves all checks.
//!
//! `cargo clippy`, `cargo doc` and `cargo check` would each process all dependencies again.
//! Instead, the wrapper does what a cargo profile cannot:
//!
//! * Libraries are optimized, but the tests that call them are not.
//! * Clippy compiles everything but the libraries, whose machine code it would make slower. It sees
//!   them in their unit tests, so no lint may depend on `cfg(not(test))`.
//! * Each library's command line is recorded, for `test::replay`.
//! * Lints are capped at warnings, so that tests run despite them. The `clippy` step fails on them.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::Result;
use crate::process::{Run, read_file};

/// Test programs that spend their time in their own code, and so are optimized too.
const OPTIMIZED: &[&str] =
    &["ops", "numerics", "communicators", "collective", "aggregate", "netsim"];

/// Returns whether xtask's first argument is a compiler, as when cargo calls it as a wrapper.
pub fn is_rustc(argument: &str) -> bool {
    Path::new(argument).file_name().is_some_and(|name| name == "rustc")
}

/// Replaces this process with the compiler.
pub fn run(rustc: &str, arguments: &[String]) -> Result {
    let is_query = arguments.iter().any(|word| word == "-vV" || word.starts_with("--print"));
    let mut command = Command::new(rustc);
    if is_query {
        command.args(arguments);
    } else if option(arguments, "--crate-type") == Some("lib") {
        Invocation::record(rustc, arguments)?;
        command.args(arguments).arg("--cap-lints=warn");
    } else {
        if Command::new("clippy-driver").arg("--version").succeeds() {
            command = Command::new("clippy-driver");
            command.arg(rustc);
        }
        let name = option(arguments, "--crate-name").unwrap_or_default();
        let level = if OPTIMIZED.contains(&name) { "-Copt-level=2" } else { "-Copt-level=0" };
        command.args(arguments).args(["--cap-lints=warn", level]);
    }
    Err(format!("{rustc}: {}", command.exec()).into())
}

/// Returns the argument that follows `name`.
fn option<'a>(arguments: &'a [String], name: &str) -> Option<&'a str> {
    arguments.windows(2).find(|pair| pair[0] == name).map(|pair| pair[1].as_str())
}

/// How cargo compiled a library.
pub struct Invocation {
    /// The compiler.
    pub rustc: String,
    /// Its arguments. Source paths are relative to the workspace root.
    pub arguments: Vec<String>,
    /// The environment variables that the source may read with `env!`.
    pub variables: BTreeMap<String, String>,
}

impl Invocation {
    /// Saves the command beside the `.rmeta` file that it will write.
    fn record(rustc: &str, arguments: &[String]) -> Result {
        let name = option(arguments, "--crate-name").ok_or("no --crate-name")?;
        let out_dir = option(arguments, "--out-dir").ok_or("no --out-dir")?;
        let suffix = arguments.iter().find_map(|word| word.strip_prefix("extra-filename="));
        let rmeta = format!("{out_dir}/lib{name}{}.rmeta", suffix.unwrap_or_default());
        let prefixes = ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_CRATE_", "OUT_DIR"];
        let mut variables = BTreeMap::new();
        for (name, value) in env::vars_os() {
            let name = name.to_string_lossy();
            if prefixes.iter().any(|prefix| name.starts_with(prefix)) {
                variables.insert(name.into_owned(), value.to_string_lossy().into_owned());
            }
        }
        let json = serde_json::to_string(&(rustc, arguments, variables))?;
        Ok(fs::write(Self::path(Path::new(&rmeta)), json)?)
    }

    /// Loads the command that produced `rmeta`.
    pub fn load(rmeta: &Path) -> Result<Self> {
        let (rustc, arguments, variables) = serde_json::from_str(&read_file(Self::path(rmeta))?)?;
        Ok(Self { rustc, arguments, variables })
    }

    fn path(rmeta: &Path) -> PathBuf {
        rmeta.with_extension("command.json")
    }
}
