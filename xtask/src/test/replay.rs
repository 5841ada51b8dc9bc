//! Checks that repeat the build's compiler commands with other flags, and so reuse the
//! dependencies that are already compiled.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::build::Build;
use crate::process::{Run, TempDir, cmd};
use crate::wrapper::Invocation;
use crate::{Result, workspace};

/// Documents every library into `target/doc`, with warnings denied.
pub fn rustdoc() -> Result {
    let build = Build::load()?;
    let mut failed = Vec::new();
    let mut documented = 0;
    for (name, rmeta) in build.libraries() {
        println!("documenting {name}");
        let mut command = replay("rustdoc", &Invocation::load(rmeta)?, |_, value| Some(value));
        command.arg("--out-dir").arg(workspace::target().join("doc"));
        if !command.status()?.success() {
            failed.push(name);
        }
        documented += 1;
    }
    if documented == 0 {
        return Err("the build has no libraries".into());
    }
    if !failed.is_empty() {
        return Err(format!("rustdoc failed for {}", failed.join(", ")).into());
    }
    Ok(())
}

/// Type-checks the library as `cargo check --no-default-features` would, with warnings denied.
///
/// Third-party crates keep the features they were built with, so a missing feature of theirs goes
/// unnoticed. A full run therefore also asks cargo.
pub fn check_minimal() -> Result {
    let mut tree = cmd!("cargo", "tree", "--locked", "--package=neuroshard", "--edges=normal");
    tree.args(["--no-default-features", "--prefix=depth", "--format=|{lib}|{f}|"]);
    let build = Build::load()?;
    let mut checker = Checker {
        graph: parse_tree(&tree.read()?)?,
        libraries: build.libraries().collect(),
        checked: BTreeMap::new(),
        out: TempDir::new()?,
    };
    checker.check("neuroshard")?;
    if !checker.checked.contains_key("neuroshard") {
        return Err("the build has no library `neuroshard`".into());
    }
    if workspace::is_full_run() {
        let dir = workspace::target().join("no-features");
        let mut check = cmd!("cargo", "check", "--locked", "--package=neuroshard");
        check.arg("--no-default-features");
        check.env_remove("RUSTC_WORKSPACE_WRAPPER").env("CARGO_TARGET_DIR", dir).run()?;
    }
    Ok(())
}

/// Rebuilds a recorded command for `program`, without cargo's outputs and with warnings denied.
/// `edit` gets each `--cfg` and `--extern` with its value, and returns the new value, if any.
fn replay(
    program: impl AsRef<OsStr>,
    invocation: &Invocation,
    edit: impl Fn(&str, String) -> Option<String>,
) -> Command {
    let mut command = cmd!(program, "-Dwarnings");
    command.envs(&invocation.variables);
    let mut arguments = invocation.arguments.iter().cloned();
    while let Some(argument) = arguments.next() {
        match argument.split('=').next().unwrap_or_default() {
            "--emit" | "--json" | "--error-format" => {}
            "--out-dir" | "-C" => _ = arguments.next(),
            "--cfg" | "--extern" => {
                if let Some(value) = arguments.next().and_then(|value| edit(&argument, value)) {
                    command.args([argument, value]);
                }
            }
            _ => _ = command.arg(argument),
        }
    }
    command
}

/// A library in a dependency graph.
#[derive(Clone, Debug, Default, PartialEq)]
struct Node {
    features: Vec<String>,
    dependencies: Vec<String>,
}

/// Parses `cargo tree`'s lines of `DEPTH|CRATE|FEATURES|`.
fn parse_tree(tree: &str) -> Result<BTreeMap<String, Node>> {
    let mut graph: BTreeMap<String, Node> = BTreeMap::new();
    let mut ancestors: Vec<&str> = Vec::new();
    for line in tree.lines() {
        let [depth, name, features, _] = line.split('|').collect::<Vec<_>>()[..] else {
            return Err(format!("unexpected line from cargo tree: {line}").into());
        };
        ancestors.truncate(depth.parse()?);
        if let Some(parent) = ancestors.last() {
            graph.entry(parent.to_string()).or_default().dependencies.push(name.to_owned());
        }
        let features = features.split_terminator(',').map(str::to_owned).collect();
        graph.entry(name.to_owned()).or_default().features = features;
        ancestors.push(name);
    }
    Ok(graph)
}

/// Type-checks workspace libraries with the features and dependencies that `graph` gives them.
struct Checker<'a> {
    graph: BTreeMap<String, Node>,
    /// The `.rmeta` files from the build.
    libraries: BTreeMap<&'a str, &'a Path>,
    /// The `.rmeta` files from this check.
    checked: BTreeMap<String, PathBuf>,
    out: TempDir,
}

impl Checker<'_> {
    /// Checks a library after its dependencies. Does nothing for third-party crates.
    fn check(&mut self, name: &str) -> Result {
        let Some(rmeta) = self.libraries.get(name) else { return Ok(()) };
        if self.checked.contains_key(name) {
            return Ok(());
        }
        let invocation = Invocation::load(rmeta)?;
        let node = self.graph.get(name).ok_or(format!("cargo tree omits {name}"))?.clone();
        for dependency in &node.dependencies {
            self.check(dependency)?;
        }
        println!("checking {name} with features {:?}", node.features);
        let mut command = replay(&invocation.rustc, &invocation, |option, value| match option {
            "--extern" => self.redirect(&node, &value),
            _ => (!value.starts_with("feature=")).then_some(value),
        });
        for feature in &node.features {
            command.arg(format!("--cfg=feature=\"{feature}\""));
        }
        let out = self.out.path();
        command.args(["--emit=metadata", "--out-dir"]).arg(out).arg("-L").arg(out);
        if !command.status()?.success() {
            return Err(format!("{name} does not compile without default features").into());
        }
        self.checked.insert(name.to_owned(), out.join(format!("lib{name}.rmeta")));
        Ok(())
    }

    /// Drops `ALIAS=DIR/libCRATE-HASH.rmeta` unless `node` depends on the crate, and points it to
    /// this check's file if there is one.
    fn redirect(&self, node: &Node, external: &str) -> Option<String> {
        let (alias, path) = external.split_once('=')?;
        let file = Path::new(path).file_name()?.to_str()?;
        let (name, _hash) = file.strip_prefix("lib")?.rsplit_once('-')?;
        node.dependencies.iter().find(|dependency| *dependency == name)?;
        let path = self.checked.get(name).map_or(Path::new(path), PathBuf::as_path);
        Some(format!("{alias}={}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_gives_direct_dependencies_and_features() {
        let tree = "0|app||\n1|base|std,vrf|\n2|libm||\n1|node||\n2|base|std,vrf| (*)";
        let graph = parse_tree(tree).unwrap();
        assert_eq!(graph["app"].dependencies, ["base", "node"]);
        assert_eq!(graph["node"].dependencies, ["base"]);
        assert_eq!(graph["base"].dependencies, ["libm"]);
        assert_eq!(graph["base"].features, ["std", "vrf"]);
        assert!(graph["app"].features.is_empty());
    }
}
