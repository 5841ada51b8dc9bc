//! `neuroshard completions`: shell completions, generated from the clap definitions.

use clap::CommandFactory;
use clap_complete::Shell;

use super::output::Stdout;
use super::{Cli, CommandStatus, Failure};

#[derive(Debug, clap::Args)]
#[command(after_help = COMPLETIONS)]
pub struct CompletionsArgs {
    /// The shell.
    shell: Shell,
}

/// Prints the completions.
pub fn completions(args: &CompletionsArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), NAME, &mut script);
    out.print(&String::from_utf8_lossy(&script))?;
    Ok(CommandStatus::Done)
}

const NAME: &str = "neuroshard";

const COMPLETIONS: &str = "\
To install them for your user (create the directory if needed, then open a new shell):
  neuroshard completions bash > ~/.local/share/bash-completion/completions/neuroshard
  neuroshard completions fish > ~/.config/fish/completions/neuroshard.fish
  neuroshard completions zsh > DIR/_neuroshard     # DIR: a directory in your $fpath";
