//! `neuroshard data`: prepares, inspects and verifies datasets, and creates inclusion proofs.

mod bar;
mod key;
pub mod prepare;
mod prove;
pub mod show;

use clap::Subcommand;

use super::output::Stdout;
use super::{CommandStatus, Failure};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Tokenize text, JSON Lines, CSV, Parquet or token files into a sharded dataset.
    Prepare(Box<prepare::Args>),
    /// Generate a key for signing datasets.
    Key(key::Args),
    /// Write a Merkle inclusion proof for one sequence of a dataset. The proof contains the
    /// sequence's tokens.
    Prove(prove::ProveArgs),
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Prepare(args) => prepare::run(args, out),
        Command::Key(args) => key::run(args, out),
        Command::Prove(args) => prove::prove(args, out),
    }
}
