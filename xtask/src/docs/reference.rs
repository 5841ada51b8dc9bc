//! `write-commands`: generates the reference of commands from the program's `--help`.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;

use crate::process::{Run, cmd};
use crate::{Result, workspace};

pub(super) const PAGE: &str = "docs/reference/commands.md";

const INTRODUCTION: &str = "\
# Commands

<!-- `cargo xtask write-commands` generates this page. Edit the help texts in src/cli instead. -->

This page has the `--help` of every command. [Configuration](configuration.md) lists the settings
that `--set` takes. Every command also takes `--verbose`, which prints all details.

| Command | What it does |
|---|---|
";

/// The `--help` of one command.
pub(super) struct Help {
    /// Such as `federation create`. It is empty for the program itself.
    pub(super) command: String,
    pub(super) text: String,
}

pub fn run(_: &[String]) -> Result {
    Ok(fs::write(PAGE, render(&read_helps(&workspace::program()?)?))?)
}

/// The help of the program and of all its commands, in the order in which it lists them.
pub(super) fn read_helps(program: &Path) -> Result<Vec<Help>> {
    // Neither the file's name nor the caller's terminal may change the text.
    let print = |arguments: &str| {
        let mut command = cmd!(program);
        command.arg0("neuroshard").env("COLUMNS", "100").env("NO_COLOR", "1");
        command.args(arguments.split_whitespace()).read()
    };
    let advanced = print("help advanced")?;
    let mut helps = Vec::new();
    let mut pending = vec![String::new()];
    while let Some(command) = pending.pop() {
        let text = print(&format!("{command} --help"))?;
        let mut children = Vec::from_iter(subcommands(&text));
        if command.is_empty() {
            children.extend(listed_commands(advanced.lines()));
        }
        // The top level also lists some subcommands, such as `federation create`.
        let mut seen = BTreeSet::new();
        children.retain(|child| seen.insert(*child));
        for child in children.iter().rev() {
            pending.push(format!("{command} {child}").trim_start().to_owned());
        }
        helps.push(Help { command, text });
    }
    Ok(helps)
}

/// The contents of [`PAGE`].
pub(super) fn render(helps: &[Help]) -> String {
    let mut page = INTRODUCTION.to_owned();
    let mut sections = String::new();
    for Help { command, text } in helps.iter().filter(|help| !help.command.is_empty()) {
        let summary = text.lines().next().unwrap_or_default();
        _ = writeln!(page, "| [`{command}`](#{}) | {summary} |", command.replace(' ', "-"));
        let level = if command.contains(' ') { "###" } else { "##" };
        _ = writeln!(sections, "\n{level} {command}\n\n```text\n{}\n```", without_common(text));
    }
    page + &sections
}

/// A help text without the options that every command has.
fn without_common(help: &str) -> String {
    /// Only a description is indented this far.
    const CONTINUATION: &str = "        ";
    let mut kept = String::new();
    let mut is_common = false;
    for line in help.lines() {
        if !line.starts_with(CONTINUATION) {
            let option = line.trim_start();
            is_common = option.starts_with("-h, --help") || option.starts_with("--verbose");
        }
        let is_second_blank = line.is_empty() && kept.ends_with("\n\n");
        if !is_common && !is_second_blank {
            kept.extend([line.trim_end(), "\n"]);
        }
    }
    kept.replace("Options:\n\n", "").trim_end().to_owned()
}

/// The subcommands that a help text lists between its usage and its arguments.
fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    let lines = help.lines().skip_while(|line| !line.starts_with("Usage:"));
    listed_commands(lines.take_while(|line| !["Arguments:", "Options:"].contains(line)))
}

/// The first words of the rows of a table of commands.
fn listed_commands<'a>(lines: impl Iterator<Item = &'a str>) -> impl Iterator<Item = &'a str> {
    lines
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .filter(|name| name.starts_with(|c: char| c.is_ascii_lowercase()) && *name != "help")
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELP: &str = "Usage: neuroshard ledger <COMMAND>

Commands:
  show     Print balances,
           and more
  help     Print this

Options:
  -h, --help     Print help
      --verbose  Print the log,
                 all of it
      --json     Print JSON
  quiet";

    #[test]
    fn help_texts_yield_subcommands() {
        assert_eq!(subcommands(HELP).collect::<Vec<_>>(), ["show"]);
    }

    #[test]
    fn only_the_common_options_are_left_out() {
        assert!(without_common(HELP).ends_with("Options:\n      --json     Print JSON\n  quiet"));
    }
}
