//! `neuroshard ledger`: a federation's members, funds and chain.

mod history;
mod payment;
mod show;
mod spans;
mod volunteer;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use neuroshard_base::crypto::SigningKey;
use neuroshard_federation::Names;

use super::member_dir;
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::job::federation::NodeDir;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show your balance, and every member's grant and funds.
    Show(show::Args),
    /// List all payments.
    History(history::Args),
    /// Pay NEURO to a member or into an account.
    Transfer(payment::TransferArgs),
    /// Hand a member's deposit and rewards to another key.
    Owner(payment::OwnerArgs),
    /// Submit a transaction that was signed offline.
    Submit(payment::SubmitArgs),
    /// Print an API key that pays a seller for inference.
    CustomerKey(payment::CustomerKeyArgs),
    /// Write the chain and its fraud proofs to a file.
    Export(history::ExportArgs),
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Show(args) => show::run(args, out),
        Command::Transfer(args) => payment::transfer(args, out),
        Command::Owner(args) => payment::set_owner(args, out),
        Command::Submit(args) => payment::submit(args, out),
        Command::CustomerKey(args) => payment::customer_key(args, out),
        Command::History(args) => history::run(args, out),
        Command::Export(args) => history::export(args, out),
    }
}

/// Prints that a transaction is in the block with this height.
pub(super) fn print_committed(height: u64, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!("done, in block {height}"))
}

/// The key in `other`, which is a directory or a key file, or else that of the member in `dir`.
fn signing_key(dir: &Path, other: Option<&PathBuf>) -> Result<SigningKey, Failure> {
    match other {
        Some(path) => Ok(SigningKey::load(path)?),
        None => Ok(member_dir::open(dir)?.signing_key()?),
    }
}

pub const AFTER_HELP: &str = "\
Examples:
  neuroshard ledger show
  neuroshard ledger transfer member jena 200

NEURO is the unit in which a federation pays its members for their work. See
docs/understand/rewards-and-penalties.md.";
