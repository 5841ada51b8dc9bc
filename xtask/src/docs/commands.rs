//! `check-docs`: runs every command in the README, the book and every `--help`.
//!
//! The commands run as written, in one [`Sandbox`] that has the files which they name.
//! [`stand_in`](super::stand_in) keeps them short. The tutorials have a check of their own.
//! Commands that take hours, or need another machine, are in blocks of `text` and are not run.

use std::collections::BTreeSet;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::{env, fs};

use super::reference::{self, Help};
use super::{Sandbox, code_blocks, first_command, guide, pages, stand_in};
use crate::process::{Run, cmd, read_file, which};
use crate::{Result, workspace};

/// Commands that are not run, and why. The check fails if no page has one of them any more.
const NOT_RUN: &[(&str, &str)] = &[
    ("scripts/quickstart.sh", "it builds, and trains for minutes"),
    ("scripts/test.sh", "it runs this check"),
    ("scripts/setup-cuda.sh", "it installs a compiler; test.sh runs it"),
    ("bin/cargo", "it builds; test.sh does that"),
    ("target/debug/deps/collective-", "it needs GPUs, and is one of the tests"),
];

/// Creates the files that the pages take for granted.
const SETUP: &str = r#"
mkdir -p .config/fish/completions .local/share/bash-completion/completions
printf '[run]\ndir = "runs/file"\n[data]\ndir = "data/books"\n' >run.toml
cat books/[a-f]*.txt >book.txt
cp -r books public
mkdir records
split -n l/300 book.txt records/ --additional-suffix=.txt
for n in $(seq 80); do echo "{\"instruction\": \"$n\", \"output\": \"$((n * n))\"}"; done >chats.jsonl
sed 's/"instruction": "/&patient /' chats.jsonl >records.jsonl
neuroshard federation create --out federation.toml \
    --member bern=KEY@127.0.0.1:4919 --member jena=KEY@127.0.0.1:4929
neuroshard prepare books --out data/books --vocab-size 600
neuroshard train --set data.dir=data/books --out runs/books
neuroshard export runs/books smol
mkdir HuggingFaceTB
ln -s ../smol HuggingFaceTB/SmolLM2-135M-Instruct
cp -r runs/books runs/book
cp -r runs/books runs/a
cp -r runs/books runs/b
ln -s books runs/NAME
ln -s runs/books RUN
ln -s runs/books DIR
"#;

/// The pages leave a member of another federation behind.
const SETUP_FOR_HELP: &str = "
rm -r member
ln -s runs/archived/anna ARCHIVE
neuroshard federation create --out federation.toml --member bern=KEY@127.0.0.1:4919
neuroshard join federation.toml --no-start
neuroshard federation create
";

/// Only detects hangs: next to the labs, this check may get a twentieth of a core.
const TIMEOUT_S: &str = "600";
/// With fewer, the layout of `--help` has probably changed, and examples are being missed.
const MIN_COMMANDS_WITH_EXAMPLES: usize = 10;
const USAGE_ERROR: i32 = 2;
/// Higher codes mean that the command was not found, or was killed.
const TIMED_OUT: i32 = 124;

struct Checker {
    sandbox: Sandbox,
    program: PathBuf,
    failures: usize,
}

pub fn run(_: &[String]) -> Result {
    let mut checker = Checker::new()?;
    checker.run_block("setup", SETUP)?;
    if checker.failures > 0 {
        return Err("could not create the files that the documented commands need".into());
    }

    let mut all = vec![PathBuf::from("README.md")];
    all.extend(pages(&["start", "train", "federate", "understand", "evidence", "reference"])?);
    all.extend(pages(&[".", "internals"])?);
    // Its examples are those of `--help`.
    all.retain(|page| page != reference::PAGE);
    for page in all.iter().filter(|page| !guide::follows(page)) {
        for block in code_blocks(&read_file(page)?) {
            if block.language == "sh" {
                checker.run_block(&page.to_string_lossy(), &block.code)?;
            }
        }
    }

    checker.run_block("setup", SETUP_FOR_HELP)?;
    let helps = reference::read_helps(&checker.program)?;
    if read_file(reference::PAGE)? != reference::render(&helps) {
        checker.fail(&format!("{} is stale", reference::PAGE), "run `cargo xtask write-commands`");
    }
    let with_examples = checker.run_help_examples(&helps)?;
    if with_examples < MIN_COMMANDS_WITH_EXAMPLES {
        checker.fail(&format!("only {with_examples} commands have examples in --help"), "");
    }

    let mut inline = BTreeSet::new();
    for page in &all {
        inline.extend(inline_commands(&read_file(page)?));
    }
    for command in &inline {
        checker.check_inline(command)?;
    }

    checker.check_not_run();
    if checker.failures > 0 {
        return Err(format!("{} documented commands failed", checker.failures).into());
    }
    println!("every documented command runs");
    Ok(())
}

impl Checker {
    fn new() -> Result<Self> {
        let program = workspace::program()?;
        let mut sandbox = Sandbox::new()?;
        sandbox.set_variable("HOME", sandbox.path(""));
        sandbox.set_variable(stand_in::PROGRAM, &program);
        sandbox.set_variable(stand_in::CURL, which("curl").ok_or("curl is not installed")?);
        sandbox.set_variable("HF_HUB_OFFLINE", "1");
        sandbox.set_variable("XTASK", env::current_exe()?);
        cmd!("cp", "-r", "slurm", "docs", sandbox.path("")).run()?;

        for name in stand_in::PROGRAMS {
            let body = format!(r#"exec "$XTASK" stand-in "$PWD" {name} "$@""#);
            write_script(&sandbox.path("bin").join(name), &body)?;
        }
        for (script, _) in NOT_RUN {
            write_script(&sandbox.path(script), r#"touch "$0.seen""#)?;
        }
        fs::create_dir_all(sandbox.path("target/release"))?;
        symlink(sandbox.path("bin/neuroshard"), sandbox.path("target/release/neuroshard"))?;
        Ok(Self { sandbox, program, failures: 0 })
    }

    fn fail(&mut self, what: &str, output: &str) {
        let lines: Vec<&str> = output.lines().collect();
        let tail = &lines[lines.len().saturating_sub(25)..];
        println!("FAILED: {what}\n--\n{}", tail.join("\n"));
        self.failures += 1;
    }

    fn bash(&self, script: &str) -> Result<(Option<i32>, String)> {
        let mut command = self.sandbox.command("timeout");
        self.sandbox.capture(command.args([TIMEOUT_S, "bash", "-c", script]))
    }

    /// Runs commands in one shell, up to the first that fails.
    fn run_block(&mut self, origin: &str, commands: &str) -> Result {
        const PRELUDE: &str =
            r#"set -euo pipefail; trap 'echo "this command failed: $BASH_COMMAND"' ERR"#;
        println!("-- {origin}: {}", first_command(commands));
        let (code, output) = self.bash(&format!("{PRELUDE}\n{commands}"))?;
        if code != Some(0) {
            self.fail(&format!("{origin}:\n{commands}"), &output);
        }
        Ok(())
    }

    /// Runs the examples in these help texts. Returns how many of them had any.
    fn run_help_examples(&mut self, helps: &[Help]) -> Result<usize> {
        let mut with_examples = 0;
        for help in helps {
            let examples = help_examples(&help.text);
            if !examples.is_empty() {
                self.run_block(&format!("neuroshard {} --help", help.command), &examples)?;
                with_examples += 1;
            }
        }
        Ok(with_examples)
    }

    /// A command within a sentence may fail, but the program must understand it.
    fn check_inline(&mut self, command: &str) -> Result {
        let is_only_a_name = command.chars().all(|c| c.is_ascii_lowercase() || " -".contains(c));
        let suffix = if is_only_a_name { " --help" } else { "" };
        let (code, output) = self.bash(&format!("{command}{suffix}"))?;
        if code.is_none_or(|code| code == USAGE_ERROR || code >= TIMED_OUT) {
            self.fail(&format!("in a sentence: {command}"), &output);
        }
        Ok(())
    }

    fn check_not_run(&mut self) {
        for (script, reason) in NOT_RUN {
            if self.sandbox.path(&format!("{script}.seen")).exists() {
                println!("not run: {script} ({reason})");
            } else {
                self.fail(&format!("no page runs {script} any more; remove it from NOT_RUN"), "");
            }
        }
    }
}

impl Drop for Checker {
    fn drop(&mut self) {
        stand_in::stop_servers(&self.sandbox.path(""));
    }
}

fn write_script(path: &Path, body: &str) -> Result {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    fs::write(path, format!("#!/bin/sh\n{body}\n"))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

/// The example commands in a help text. They are indented by two spaces.
fn help_examples(help: &str) -> String {
    let mut examples = Vec::new();
    let mut is_continued = false;
    for line in help.lines() {
        if is_continued || line.starts_with("  neuroshard ") || line.starts_with("  mpirun ") {
            examples.push(line.trim_start());
            is_continued = line.ends_with('\\');
        }
    }
    examples.join("\n")
}

/// The complete `neuroshard` commands in a page's inline code.
fn inline_commands(page: &str) -> Vec<String> {
    let mut commands = Vec::new();
    for rest in page.lines().flat_map(|line| line.split("`neuroshard ").skip(1)) {
        if let Some((arguments, _)) = rest.split_once('`')
            && arguments.starts_with(|c: char| c.is_ascii_lowercase())
            && !arguments.contains('…')
            && !arguments.contains("...")
            // This is the first line of a file, not a command.
            && !arguments.starts_with("fraud proof")
        {
            commands.push(format!("neuroshard {arguments}"));
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELP: &str = "Examples:
  neuroshard ledger show books \\
    --out data

Usage: neuroshard ledger <COMMAND>";

    #[test]
    fn help_texts_yield_examples() {
        assert_eq!(help_examples(HELP), "neuroshard ledger show books \\\n--out data");
    }

    #[test]
    fn elided_inline_commands_are_left_out() {
        let page = "Run `neuroshard doctor`, `neuroshard train …` or `neuroshard eval RUN`.";
        assert_eq!(inline_commands(page), ["neuroshard doctor", "neuroshard eval RUN"]);
    }
}
