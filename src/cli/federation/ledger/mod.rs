//! `neuroshard ledger`: a federation's balances, stakes and chain.

mod history;
mod payment;
mod show;
mod spans;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use neuroshard_base::crypto::{PeerId, SigningKey};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node::node::{MemberList, short_id};
pub(super) use payment::sign_and_submit;

use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show the NEURO supply, the reward schedule, each member's funds, and unpaid spans.
    Show(show::Args),
    /// Print the balance of a key.
    Balance(show::BalanceArgs),
    /// Transfer NEURO to another key.
    Transfer(payment::TransferArgs),
    /// Add NEURO to a member's deposit, which raises the cap on its pay but does not vote.
    Stake(payment::StakeArgs),
    /// Withdraw NEURO from a member's deposit, once the spans that it backs are paid.
    Unstake(payment::StakeArgs),
    /// Audit a span that the lottery did not assign to this member, against a bond.
    Draw(spans::DrawArgs),
    /// Assign a member and its future rewards to an owner key, such as a cold key.
    Owner(payment::OwnerArgs),
    /// Replace a member's node key after it was lost or stolen.
    ReplaceKey(payment::KeyArgs),
    /// Leave the federation. The member's earnings are paid to its owner.
    Leave(payment::LeaveArgs),
    /// Submit a transaction that was signed offline with --sign.
    Submit(payment::SubmitArgs),
    /// Print an API key that pays a seller for inference from your prepaid balance.
    CustomerKey(payment::CustomerKeyArgs),
    /// List all payments and their blocks.
    History(history::Args),
    /// Export the chain and its fraud proofs to a file.
    Export(history::ExportArgs),
    /// Verify an exported chain offline: every signature, rule, amount and fraud proof.
    Verify(history::ChainCheckArgs),
}

pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Show(args) => show::run(args, out),
        Command::Balance(args) => show::balance(args, out),
        Command::Transfer(args) => payment::transfer(args, out),
        Command::Stake(args) => payment::stake(args, out),
        Command::Unstake(args) => payment::unstake(args, out),
        Command::Draw(args) => spans::draw(args, out),
        Command::Owner(args) => payment::set_owner(args, out),
        Command::ReplaceKey(args) => payment::replace_key(args, out),
        Command::Leave(args) => payment::leave(args, out),
        Command::Submit(args) => payment::submit(args, out),
        Command::CustomerKey(args) => payment::customer_key(args, out),
        Command::History(args) => history::run(args, out),
        Command::Export(args) => history::export(args, out),
        Command::Verify(args) => history::verify(args, out),
    }
}

/// The names of the members that a node knows.
pub(super) struct Names(Vec<(PeerId, String)>);

impl Names {
    pub fn read(dir: &Path) -> Self {
        let members = MemberList::read(dir).map(|list| list.members).unwrap_or_default();
        Self(members.into_iter().map(|member| (member.key, member.name)).collect())
    }

    /// Adds the names of the founding members.
    pub fn with_genesis(mut self, genesis: &Genesis) -> Self {
        for member in &genesis.members {
            if !self.0.iter().any(|(key, _)| *key == member.key) {
                self.0.push((member.key, member.name.clone()));
            }
        }
        self
    }

    /// The member's name, or a prefix of its key.
    pub fn name(&self, id: &PeerId) -> String {
        let known = self.0.iter().find(|(key, _)| key == id);
        known.map_or_else(|| short_id(id), |(_, name)| name.clone())
    }

    /// Parses a public key or a member's name.
    pub fn find(&self, text: &str) -> Result<PeerId, Failure> {
        let mut named = self.0.iter().filter(|(_, name)| name == text).map(|(key, _)| *key);
        match (named.next(), named.next(), text.parse()) {
            // A member could use another member's key as its name.
            (_, _, Ok(key)) | (Some(key), None, _) => Ok(key),
            (Some(_), Some(_), _) => {
                Err(format!("two members have the name {text}; write a key").into())
            }
            _ => Err(format!(
                "{text:?} is neither a member nor a public key of 64 hexadecimal digits"
            )
            .into()),
        }
    }
}

/// The key in a file, or that of the node in `dir`.
pub(super) fn signing_key(dir: &Path, file: Option<&PathBuf>) -> Result<SigningKey, Failure> {
    let own = dir.join(neuroshard_node::node::KEY_FILE);
    Ok(SigningKey::load(file.unwrap_or(&own))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_impersonate_a_key() {
        let [victim, attacker] = [1, 2].map(|it| SigningKey::from_secret(&[it; 32]).public_key());
        let names = Names(vec![(attacker, victim.to_string())]);
        assert_eq!(names.find(&victim.to_string()).ok(), Some(victim));
    }
}
