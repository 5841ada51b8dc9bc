//! The top-level `--help`, which lists the commands by task, and `help advanced`.

use std::fmt::Write;

use clap::Command;

/// Groups the commands in the help of `cli`, which clap cannot do itself. Commands that this build
/// lacks are omitted.
pub fn grouped(cli: Command) -> Command {
    let header = cli.get_styles().get_header();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}\
         {header}Options:{header:#}\n{{options}}{{after-help}}",
        listing(&cli, &COMMON)
    );
    cli.help_template(template).after_help(AFTER_HELP)
}

/// Turns the help of `cli` into the page `help advanced`.
pub fn advanced(cli: Command) -> Command {
    let template = listing(&cli, &ADVANCED) + EXIT_CODES;
    cli.help_template(template)
}

/// Each command of `groups` with its summary and its first example.
fn listing(cli: &Command, groups: &[Group]) -> String {
    let header = cli.get_styles().get_header();
    let literal = cli.get_styles().get_literal();
    let mut text = String::new();
    for (heading, names) in groups {
        let mut rows = String::new();
        for (name, command) in names.iter().filter_map(|name| Some((name, find(cli, name)?))) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let example = first_example(command).unwrap_or_default();
            _ = writeln!(rows, "  {literal}{name:NAME_WIDTH$}{literal:#} {about}");
            _ = writeln!(rows, "  {:NAME_WIDTH$}   $ {example}", "");
        }
        if !rows.is_empty() {
            _ = writeln!(text, "{header}{heading}:{header:#}\n{rows}");
        }
    }
    text
}

/// The command with a name such as `federation create`.
pub fn find<'a>(cli: &'a Command, name: &str) -> Option<&'a Command> {
    name.split(' ').try_fold(cli, |command, word| command.find_subcommand(word))
}

/// The first example in the help of `command`, or else in that of its first subcommand.
fn first_example(command: &Command) -> Option<String> {
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let own = help.lines().map(str::trim).find(|line| line.starts_with("neuroshard "));
    own.map(str::to_owned).or_else(|| first_example(command.get_subcommands().next()?))
}

/// A heading and its commands.
type Group = (&'static str, &'static [&'static str]);

const COMMON: [Group; 5] = [
    ("Start", &["demo", "doctor"]),
    ("Train", &["train", "plan", "prepare", "launch", "bench"]),
    ("Use a model", &["chat", "serve", "eval", "export"]),
    ("Train together", &["federation create", "federation invite", "join", "federation"]),
    ("Check", &["status", "verify", "audit"]),
];

const ADVANCED: [Group; 3] = [
    ("Share machines and models", &["pool", "proxy", "ledger", "key"]),
    ("Research", &["simulate", "prove"]),
    ("Reference", &["settings", "completions"]),
];

const NAME_WIDTH: usize = 18;

const AFTER_HELP: &str = "\
A model is a run, a member's directory, a Hugging Face directory, or a name on the Hugging Face Hub:
  neuroshard chat HuggingFaceTB/SmolLM2-135M-Instruct
  neuroshard train chats.jsonl --from HuggingFaceTB/SmolLM2-135M-Instruct --lora 16

`neuroshard COMMAND --help` explains a command. `neuroshard help advanced` lists the expert ones.";

const EXIT_CODES: &str = "\
Results go to stdout, and progress and warnings to stderr. `RUST_LOG=error` silences warnings.
On a terminal, the commands that train show events and a status line. `--verbose` shows their log.

Exit codes:
  0   done
  1   failed; for `verify` and `audit`, the claim is false
  2   usage error, or a file of a newer release; for `verify` and `audit`, also a claim that
      cannot be checked
  3   `status`: the member's node is not running; 4: it is unhealthy
  85  stopped by a signal after a checkpoint, so that `train --resume` can continue;
      also a federation's trainer that had nothing to do";

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_command_is_under_exactly_one_heading() {
        let cli = Cli::command();
        let names = COMMON.iter().chain(&ADVANCED).flat_map(|(_, names)| names.iter().copied());
        let mut listed = Vec::from_iter(names.filter(|name| !name.contains(' ')));
        let mut all = Vec::from_iter(cli.get_subcommands().map(Command::get_name));
        all.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, all);
    }

    #[test]
    fn every_command_has_an_example() {
        let cli = Cli::command();
        let mut pending = Vec::from_iter(cli.get_subcommands());
        while let Some(command) = pending.pop() {
            let name = command.get_name();
            assert!(first_example(command).is_some_and(|it| it.contains(name)), "{name}");
            pending.extend(command.get_subcommands());
        }
    }

    #[test]
    fn the_listings_fit_a_terminal() {
        for mut cli in [grouped(Cli::command()), advanced(Cli::command())] {
            for line in cli.render_help().to_string().lines() {
                assert!(line.chars().count() <= 100, "{line}");
            }
        }
    }
}
