//! `neuroshard data`: inspects and verifies datasets.

pub mod bar;
mod prove;
mod show;
mod verify;

use clap::Subcommand;

use super::output::Stdout;
use super::{CommandStatus, Failure};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Print a summary of a prepared dataset.
    Show(show::Args),
    /// Verify every byte of a prepared dataset, and report the first corrupt range.
    Verify(verify::Args),
    /// Verify a proof from `prove`, using only the dataset's root hash.
    Check(prove::CheckArgs),
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Show(args) => show::run(args, out),
        Command::Verify(args) => verify::run(args, out),
        Command::Check(args) => prove::check(args, out),
    }
}
