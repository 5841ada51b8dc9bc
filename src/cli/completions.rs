//! `neuroshard completions`: shell completions, generated from the clap definitions.

use clap::CommandFactory;
use clap_complete::Shell;

use super::output::Stdout;
use super::{Cli, CommandStatus, Failure};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The shell.
    shell: Shell,
}

/// Prints the completions.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    out.print(&script(args.shell))?;
    Ok(CommandStatus::Done)
}

fn script(shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), NAME, &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

const NAME: &str = "neuroshard";

const EXAMPLES: &str = "\
Examples:
  neuroshard completions bash > neuroshard.bash
  neuroshard completions bash > ~/.local/share/bash-completion/completions/neuroshard
  neuroshard completions fish > ~/.config/fish/completions/neuroshard.fish
  neuroshard completions zsh > DIR/_neuroshard     # DIR: a directory in your $fpath
The first writes a file to `source`. The others install the completions for your user: create the
directory first if it is missing, and open a new shell afterwards.";

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    /// The names of all subcommands of `command`, hidden or not, and of their long flags.
    fn words(command: &clap::Command) -> Vec<String> {
        let flags = command.get_arguments().filter_map(clap::Arg::get_long);
        let mut all: Vec<_> = flags.map(str::to_owned).collect();
        for subcommand in command.get_subcommands() {
            all.push(subcommand.get_name().to_owned());
            all.extend(words(subcommand));
        }
        all
    }

    #[test]
    fn every_shell_completes_every_command_and_flag() {
        for &shell in Shell::value_variants() {
            let script = script(shell);
            let completed = script.split(|c: char| !(c.is_ascii_alphanumeric() || c == '-'));
            let completed: std::collections::HashSet<_> =
                completed.map(|word| word.trim_start_matches('-')).collect();
            for word in words(&Cli::command()) {
                assert!(completed.contains(word.as_str()), "{shell}: {word}");
            }
        }
    }
}
