//! The top-level `--help`, with commands under headings, and hints for usage errors.

use clap::CommandFactory;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::Cli;
use super::output::print_to_stderr;

/// Groups the commands in the help of `cli`, which clap cannot do itself. Groups with no command in
/// this build are omitted.
pub fn grouped(cli: clap::Command) -> clap::Command {
    let header = cli.get_styles().get_header();
    let literal = cli.get_styles().get_literal();
    let width = cli.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let row = |name: &&str| {
        let about = cli.find_subcommand(name)?.get_about()?;
        Some(format!("  {literal}{name:width$}{literal:#}  {about}\n"))
    };
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (heading, names) in GROUPS {
        let rows: String = names.iter().filter_map(row).collect();
        if !rows.is_empty() {
            template += &format!("{header}{heading}:{header:#}\n{rows}\n");
        }
    }
    template += &format!("{header}Options:{header:#}\n{{options}}{{after-help}}");
    cli.help_template(template)
}

/// Prints a usage error, with a hint if a command has moved or a setting was passed as a flag.
pub fn print_usage_error(error: &clap::Error) {
    let name = std::env::args_os().nth(1).unwrap_or_default();
    if let Some((old, new)) = MOVED.iter().find(|(old, _)| name == *old) {
        return print_to_stderr(format_args!("error: `{old}` is now `neuroshard {new}`\n"));
    }
    if let Some(ContextValue::String(word)) =
        error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg))
        && !cfg!(feature = "federation")
        && NEED_FEDERATION.split(' ').any(|needs| needs == word)
    {
        return print_to_stderr(format_args!(
            "error: `{word}` needs the cargo feature `federation`, which this build lacks; rebuild \
             without --no-default-features: cargo build --release\n"
        ));
    }
    let _ = error.print();
    let cli = Cli::command();
    let takes_settings = |c: &clap::Command| c.get_arguments().any(|a| a.get_long() == Some("set"));
    if error.kind() == ErrorKind::UnknownArgument
        && cli.find_subcommand(name).is_some_and(takes_settings)
        && let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg)
    {
        let key = flag.trim_start_matches('-').replace('-', "_");
        for setting in crate::config::settings_named(&key) {
            print_to_stderr(format_args!("This is a run setting: --set {setting}=VALUE\n"));
        }
    }
}

const GROUPS: [(&str, &[&str]); 6] = [
    ("Training", &["train", "data", "config", "report", "privacy"]),
    (
        "Models and inference",
        &["generate", "eval", "serve", "proxy", "import", "export", "checkpoint", "model"],
    ),
    ("Verification", &["audit"]),
    ("Federation", &["localnet", "join", "federation", "genesis", "node", "ledger", "simulate"]),
    ("Cluster and hardware", &["doctor", "plan", "launch", "pool", "bench"]),
    ("Shell", &["completions"]),
];

/// The commands and flags that a build without the feature `federation` lacks.
const NEED_FEDERATION: &str = "\
    localnet join federation genesis node ledger simulate proxy pool --pool --node --encrypted \
    --price --charge-all";

/// Former top-level commands and their replacements.
const MOVED: [(&str, &str); 4] = [
    ("grow", "train NEW --from RUN --set model.layers=N"),
    ("receipt", "audit receipts"),
    ("answer", "audit completion"),
    ("logits", "checkpoint logits"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_under_exactly_one_heading() {
        let help = grouped(Cli::command()).render_help().to_string();
        let listed = help.lines().take_while(|line| *line != "Options:");
        let listed = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let cli = Cli::command();
        let mut all: Vec<_> = cli.get_subcommands().map(clap::Command::get_name).collect();
        let mut listed: Vec<_> = listed.collect();
        all.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, all);
    }
}
