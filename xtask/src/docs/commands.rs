//! `check-docs [PAGE|COMMAND]...`: runs the commands of every page, and the examples of every
//! `--help`. The tutorials have a check of their own.
//!
//! Small inputs keep the commands short. Those in sentences and in blocks of `text` are only
//! parsed, by `src/cli/documented.rs`.

use std::fmt::Write;
use std::path::Path;
use std::sync::Mutex;
use std::thread;

use super::page::{Python, Script};
use super::sandbox::Sandbox;
use super::{ensure, guide, is_selected, reference};
use crate::process::{Run, cmd, read_file};
use crate::{Result, workspace};

/// With fewer, the layout of `--help` has probably changed, and examples are being missed.
const MIN_COMMANDS_WITH_EXAMPLES: usize = 30;
/// The scripts mostly wait for nodes, so several run at a time.
const SANDBOXES: usize = 3;

pub fn run(arguments: &[String]) -> Result {
    let program = workspace::program()?;
    let helps = reference::read_helps(&program)?;
    let mut scripts = Vec::new();
    for page in cmd!("find", "README.md", "docs", "-name", "*.md").read()?.lines() {
        if !guide::follows(page) {
            scripts.push((page.to_owned(), Script::from_page(&read_file(page)?, Python::Skip)));
        }
    }
    let mut with_examples = 0;
    for help in &helps {
        let examples = help_examples(&help.text);
        if !examples.is_empty() {
            scripts.push((help.command.clone(), help_script(&help.command, &examples)));
            with_examples += 1;
        }
    }
    let has_enough = with_examples >= MIN_COMMANDS_WITH_EXAMPLES;
    ensure(has_enough, &format!("only {with_examples} commands have examples in --help"))?;
    scripts.retain(|(name, _)| is_selected(name, arguments));
    ensure(!scripts.is_empty(), "there is no such page or command")?;

    let sandboxes = scripts.len().min(SANDBOXES);
    let pending = Mutex::new(scripts);
    let failures: usize = thread::scope(|scope| {
        let spawn = |_| scope.spawn(|| run_pending(&program, &pending));
        let workers = Vec::from_iter((0..sandboxes).map(spawn));
        workers.into_iter().map(|worker| worker.join().unwrap()).sum::<Result<_>>()
    })?;
    ensure(failures == 0, &format!("{failures} pages or help texts have a command that fails"))?;
    let is_current = read_file(reference::PAGE)? == reference::render(&helps);
    ensure(is_current, &format!("{} is stale; run `cargo xtask write-commands`", reference::PAGE))?;
    println!("every documented command runs");
    Ok(())
}

/// Runs scripts in a new sandbox until none is left. Returns how many have failed.
fn run_pending(program: &Path, pending: &Mutex<Vec<(String, Script)>>) -> Result<usize> {
    let sandbox = Sandbox::new(program, "make_inputs; make_federation")?;
    let next = || pending.lock().unwrap().pop();
    let mut failures = 0;
    while let Some((name, script)) = next() {
        if let Err(error) = script.run(&name, &sandbox) {
            println!("FAILED: {error}");
            failures += 1;
        }
    }
    Ok(failures)
}

/// A help text has no room for hidden comments, so `help.sh` supplies its inputs.
fn help_script(command: &str, examples: &[String]) -> Script {
    let mut code = format!(". \"$REPOSITORY/xtask/src/docs/help.sh\"\nbefore_help '{command}'\n");
    for example in examples {
        _ = writeln!(code, "before_example '{}'\n{example}", example.replace('\'', ""));
    }
    Script::from_code(code)
}

/// The commands under `Examples:`. They are indented, and a backslash continues one.
fn help_examples(help: &str) -> Vec<String> {
    let mut examples = Vec::<String>::new();
    let lines = help.lines().skip_while(|line| *line != "Examples:").skip(1);
    for line in lines.map_while(|line| line.strip_prefix("  ")) {
        match examples.last_mut() {
            Some(example) if example.ends_with('\\') => example.extend(["\n", line]),
            _ => examples.push(line.to_owned()),
        }
    }
    examples
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELP: &str = "Examples:
  neuroshard ledger show books \\
    --out data
  curl localhost

Exit codes:
  0  shown";

    #[test]
    fn help_texts_yield_examples() {
        let first = "neuroshard ledger show books \\\n  --out data";
        assert_eq!(help_examples(HELP), [first, "curl localhost"]);
    }
}
