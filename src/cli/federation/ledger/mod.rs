//! `neuroshard ledger`: a federation's members, funds and chain.

mod history;
mod payment;
mod show;
mod spans;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use neuroshard_base::crypto::SigningKey;

use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::job::federation::{Names, NodeDir};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show the NEURO supply, the rewards, each member's grant and funds, and unsettled spans.
    Show(show::Args),
    /// Print the balance of a key.
    Balance(show::BalanceArgs),
    /// Transfer NEURO to a member or to an account.
    Transfer(payment::TransferArgs),
    /// Assign a member's deposit and its future rewards to an owner key, such as a cold key.
    Owner(payment::OwnerArgs),
    /// Submit a transaction that was signed offline with --sign.
    Submit(payment::SubmitArgs),
    /// Print an API key that pays a seller for inference from your prepaid balance.
    CustomerKey(payment::CustomerKeyArgs),
    /// List all payments and their blocks.
    History(history::Args),
    /// Export the chain and its fraud proofs to a file.
    Export(history::ExportArgs),
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Show(args) => show::run(args, out),
        Command::Balance(args) => show::balance(args, out),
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

/// The key in a file, or that of the node in `dir`.
fn signing_key(dir: &Path, file: Option<&PathBuf>) -> Result<SigningKey, Failure> {
    match file {
        Some(file) => Ok(SigningKey::load(file)?),
        None => Ok(NodeDir::new(dir).signing_key()?),
    }
}
