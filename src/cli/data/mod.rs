//! `neuroshard data`: prepares, inspects and verifies datasets, and creates inclusion proofs.

mod bar;
pub mod prepare;
mod prove;
mod show;
mod verify;

use clap::Subcommand;

use super::output::Stdout;
use super::{CommandStatus, Failure};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Tokenize text, JSON Lines, CSV, Parquet or token files into a sharded dataset.
    Prepare(Box<prepare::Args>),
    /// Print a summary of a prepared dataset.
    Show(show::Args),
    /// Verify every byte of a prepared dataset, and report the first corrupt range.
    Verify(verify::Args),
    /// Write a Merkle inclusion proof for one sequence of a dataset. The proof contains the
    /// sequence's tokens.
    Prove(prove::ProveArgs),
    /// Verify a proof from `data prove`, using only the dataset's root hash.
    Check(prove::CheckArgs),
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Prepare(args) => prepare::run(args, out),
        Command::Show(args) => show::run(args, out),
        Command::Verify(args) => verify::run(args, out),
        Command::Prove(args) => prove::prove(args, out),
        Command::Check(args) => prove::check(args, out),
    }
}
