//! xtask as cargo's `RUSTC_WRAPPER`, which compiles tests without optimization.
//!
//! The libraries must be optimized for the tests to finish, but optimizing the tests themselves
//! would double the build time, and a cargo profile cannot tell the two apart. Cargo leaves this
//! wrapper out of its fingerprints, so the libraries are shared with a plain `cargo build`.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use crate::Result;

/// Test programs that spend their time in their own code, and so are optimized too.
const OPTIMIZED: &[&str] =
    &["ops", "numerics", "communicators", "collective", "aggregate", "netsim"];

/// Returns whether xtask's first argument is a compiler, as when cargo calls it as a wrapper.
pub fn is_compiler(argument: &str) -> bool {
    Path::new(argument).file_name().is_some_and(|name| name == "rustc" || name == "clippy-driver")
}

/// Replaces this process with the compiler.
pub fn run(compiler: &str, arguments: &[String]) -> Result {
    let mut command = Command::new(compiler);
    command.args(arguments);
    if env::var_os("CARGO_PRIMARY_PACKAGE").is_some() {
        command.args(opt_level(arguments));
    }
    Err(format!("{compiler}: {}", command.exec()).into())
}

/// Returns the flag that overrides the profile's level for a target of this workspace, if any.
fn opt_level(arguments: &[String]) -> Option<&'static str> {
    let name = arguments.windows(2).find(|pair| pair[0] == "--crate-name")?[1].as_str();
    if OPTIMIZED.contains(&name) {
        return Some("-Copt-level=2");
    }
    arguments.iter().any(|word| word == "--test").then_some("-Copt-level=0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_and_the_program_keep_the_level_of_their_profile() {
        let level = |line: &str| opt_level(&Vec::from_iter(line.split(' ').map(str::to_owned)));
        assert_eq!(level("--crate-name neuroshard_train --crate-type lib"), None);
        assert_eq!(level("--crate-name neuroshard --crate-type bin"), None);
        assert_eq!(level("--crate-name neuroshard_train --test"), Some("-Copt-level=0"));
        assert_eq!(level("--crate-name ops --test"), Some("-Copt-level=2"));
        assert_eq!(level("-vV"), None);
    }
}
