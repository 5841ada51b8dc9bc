//! `check-docs [PAGE|COMMAND]...`: runs the commands of every page, and the examples of every
//! `--help`. The tutorials have a check of their own.
//!
//! Small inputs keep the commands short. Those in sentences and in blocks of `text` are only
//! parsed, by `src/cli/documented.rs`.

use std::fmt::Write;

use super::page::{Python, Script};
use super::sandbox::Sandbox;
use super::{ensure, guide, is_selected, reference};
use crate::Result;
use crate::process::{Run, cmd, read_file};

/// With fewer, the layout of `--help` has probably changed, and examples are being missed.
const MIN_COMMANDS_WITH_EXAMPLES: usize = 30;

pub fn run(arguments: &[String]) -> Result {
    let sandbox = Sandbox::new()?;
    let mut results = Vec::new();
    let pages = cmd!("find", "README.md", "docs", "-name", "*.md").read()?;
    let mut pages = Vec::from_iter(pages.lines().filter(|page| !guide::follows(page)));
    pages.sort_unstable();
    for page in pages.into_iter().filter(|page| is_selected(page, arguments)) {
        results.push(report(check_page(&sandbox, page)));
    }

    let helps = reference::read_helps(&sandbox.program())?;
    let mut with_examples = 0;
    for help in &helps {
        let examples = help_examples(&help.text);
        with_examples += usize::from(!examples.is_empty());
        if !examples.is_empty() && is_selected(&help.command, arguments) {
            results.push(report(check_examples(&sandbox, &help.command, &examples)));
        }
    }
    ensure(!results.is_empty(), "there is no such page or command")?;
    let has_enough = with_examples >= MIN_COMMANDS_WITH_EXAMPLES;
    ensure(has_enough, &format!("only {with_examples} commands have examples in --help"))?;
    let is_current = read_file(reference::PAGE)? == reference::render(&helps);
    ensure(is_current, &format!("{} is stale; run `cargo xtask write-commands`", reference::PAGE))?;

    let failures = results.iter().filter(|has_passed| !**has_passed).count();
    ensure(failures == 0, &format!("{failures} pages or help texts have a command that fails"))?;
    println!("every documented command runs");
    Ok(())
}

/// Prints an error, so that one run shows all of them. Returns whether there was none.
fn report(result: Result) -> bool {
    result.inspect_err(|error| println!("FAILED: {error}")).is_ok()
}

fn check_page(sandbox: &Sandbox, page: &str) -> Result {
    Script::from_page(&read_file(page)?, Python::Skip).run(page, sandbox).map(drop)
}

/// A help text has no room for hidden comments, so `help.sh` supplies its inputs.
fn check_examples(sandbox: &Sandbox, command: &str, examples: &[String]) -> Result {
    let mut script = format!(". \"$REPOSITORY/xtask/src/docs/help.sh\"\nbefore_help '{command}'\n");
    for example in examples {
        writeln!(script, "before_example '{}'\n{example}", example.replace('\'', ""))?;
    }
    sandbox.run(&format!("neuroshard {command} --help"), &script).map(drop)
}

/// The commands under `Examples:`. They are indented by two spaces, and their further lines by more.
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
