//! `neuroshard checkpoint logits`.

use clap::Subcommand;

use super::output::Stdout;
use super::{CommandStatus, Failure, logits};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Print logits as JSON, for comparison with other implementations.
    Logits(logits::Args),
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Logits(args) => logits::run(args, out),
    }
}
