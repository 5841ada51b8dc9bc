//! `neuroshard ledger`: money, stakes and the chain of a federation.

mod economics;
mod history;
mod payment;
mod proof;
mod show;

use std::path::Path;
use std::path::PathBuf;

use clap::Subcommand;

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::crypto::PeerId;
use crate::crypto::SigningKey;
use crate::genesis::Genesis;
use crate::node::MemberList;
use crate::node::short_id;

/// What to do with the ledger.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Prints where all money is, what is paid, and what each member has.
    Show(show::Args),
    /// Prints how much a key has.
    Balance(show::BalanceArgs),
    /// Gives money to another key.
    Transfer(payment::TransferArgs),
    /// Adds money to the stake of a member.
    Stake(payment::StakeArgs),
    /// Takes back money from the stake of a member. It is free some rounds later.
    Unstake(payment::StakeArgs),
    /// Gives a member, with all that it will earn, to another key: one that is not on the node's machine.
    Owner(payment::OwnerArgs),
    /// Gives a member another node, because the key of the old one is lost or stolen.
    ReplaceKey(payment::KeyArgs),
    /// Removes this member from the federation. Its owner gets back what it has earned.
    Leave(payment::LeaveArgs),
    /// Proposes other amounts to pay. When members with more than two thirds of the stake have proposed the same, they
    /// hold.
    Propose(payment::ProposeArgs),
    /// Gives a transaction to a node that was signed elsewhere with --sign.
    Submit(payment::SubmitArgs),
    /// Prints an API key, with which clients pay for the answers of a seller from what you have paid to it.
    CustomerKey(payment::CustomerKeyArgs),
    /// Prints who got money for what, and in which block.
    History(history::Args),
    /// Writes the whole chain into a file.
    Export(history::ExportArgs),
    /// Checks a whole chain: every signature, every rule and every amount. Needs no network.
    Verify(history::ChainCheckArgs),
    /// Writes a short proof of what a key has, and of what it was caught at.
    Prove(proof::AccountProofArgs),
    /// Checks such a proof. Needs only the genesis file.
    Check(proof::ProofCheckArgs),
    /// Prints what honest work brings, and what each way to cheat would.
    Economics(economics::Args),
}

/// Runs the command.
pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Show(args) => show::run(args, out),
        Command::Balance(args) => show::balance(args, out),
        Command::Transfer(args) => payment::transfer(args, out),
        Command::Stake(args) => payment::stake(args, out),
        Command::Unstake(args) => payment::unstake(args, out),
        Command::Owner(args) => payment::set_owner(args, out),
        Command::ReplaceKey(args) => payment::replace_key(args, out),
        Command::Leave(args) => payment::leave(args, out),
        Command::Propose(args) => payment::propose(args, out),
        Command::Submit(args) => payment::submit(args, out),
        Command::CustomerKey(args) => payment::customer_key(args, out),
        Command::History(args) => history::run(args, out),
        Command::Export(args) => history::export(args, out),
        Command::Verify(args) => history::verify(args, out),
        Command::Prove(args) => proof::prove(args, out),
        Command::Check(args) => proof::check(args, out),
        Command::Economics(args) => economics::run(args, out),
    }
}

/// The names of the members, for people.
struct Names(Vec<(PeerId, String)>);

impl Names {
    fn read(dir: &Path) -> Self {
        let members = MemberList::read(dir).map(|list| list.members).unwrap_or_default();
        Self(members.into_iter().map(|member| (member.key, member.name)).collect())
    }

    /// Also the names of the first members.
    fn with_genesis(mut self, genesis: &Genesis) -> Self {
        for member in &genesis.members {
            if !self.0.iter().any(|(key, _)| *key == member.key) {
                self.0.push((member.key, member.name.clone()));
            }
        }
        self
    }

    /// A name, or the beginning of the key.
    fn of(&self, id: &PeerId) -> String {
        let known = self.0.iter().find(|(key, _)| key == id);
        known.map_or_else(|| short_id(id), |(_, name)| name.clone())
    }

    /// The key that somebody has written as a key or as the name of a member.
    fn find(&self, text: &str) -> Result<PeerId, Failure> {
        let mut named = self.0.iter().filter(|(_, name)| name == text).map(|(key, _)| *key);
        match (named.next(), named.next(), text.parse()) {
            (Some(key), None, _) | (None, _, Ok(key)) => Ok(key),
            (Some(_), Some(_), _) => {
                Err(format!("two members have the name {text}; write a key").into())
            }
            _ => Err(format!(
                "{text:?} is no member, and no public key, which has 64 hexadecimal digits"
            )
            .into()),
        }
    }
}

/// The key in a file, or that of the node in `dir`.
fn signing_key(dir: &Path, file: Option<&PathBuf>) -> Result<SigningKey, Failure> {
    let own = dir.join(super::node::KEY_FILE);
    Ok(SigningKey::load(file.unwrap_or(&own))?)
}
