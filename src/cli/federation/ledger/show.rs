//! `neuroshard ledger show|balance`.

use std::path::PathBuf;

use neuroshard_node::node::{self, FundsStatus};
use neuroshard_protocol::{Amount, Ledger, RulesUpgrade};
use serde_json::json;

use super::{Names, signing_key, spans};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The directory of a node; it may be running.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Print everything as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
pub struct BalanceArgs {
    /// The directory of a node; it may be running.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// A public key, or the name of a member. Default: the key of the node.
    #[arg(value_name = "KEY")]
    key: Option<String>,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let ledger = node::read_ledger(&args.dir)?;
    let names = Names::read(&args.dir);
    if args.json {
        out.json(&as_json(&ledger, &names))?;
        return Ok(CommandStatus::Done);
    }
    let supply = ledger.supply();
    let economy = ledger.economy();
    out.line(format_args!("block       {}", ledger.height()))?;
    out.line(format_args!("to sign elsewhere: --at {}", at(&ledger)))?;
    out.line(format_args!(
        "rules       version {}{}",
        ledger.rules_version(),
        next_rules(&ledger)
    ))?;
    out.line("\nNEURO")?;
    for (what, atoms) in [
        ("minted", supply.minted),
        ("liquid", supply.liquid),
        ("staked", supply.staked),
        ("in escrow", supply.escrowed),
        ("burnt", supply.burnt),
    ] {
        out.line(format_args!("  {what:12} {:>20}", Amount(atoms)))?;
    }
    out.line("\nrewards and fees")?;
    out.line(format_args!("  round reward, for one batch per step     {}", economy.round_pay))?;
    out.line(format_args!("  snapshot reward, per round and stake     {}", economy.vote_pay))?;
    out.line(format_args!("  bandwidth price between members, per GiB {}", economy.data_price))?;
    out.line(format_args!("  transfer fee, which is burnt             {}", economy.transfer_fee))?;
    out.line(format_args!(
        "  bounty for proving fraud                 {}% of the slashed earnings",
        economy.reward_percent
    ))?;
    print_funds(&ledger, &names, out)?;
    spans::print(&ledger, &names, out)?;
    Ok(CommandStatus::Done)
}

fn print_funds(ledger: &Ledger, names: &Names, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!(
        "\n{:16} {:>16} {:>16} {:>16}",
        "member", "stake", "deposit", "in escrow"
    ))?;
    for id in ledger.members().keys() {
        let FundsStatus { stake, deposit, escrowed, .. } = FundsStatus::new(ledger, id);
        out.line(format_args!("{:16} {stake:>16} {deposit:>16} {escrowed:>16}", names.name(id)))?;
    }
    if ledger.accounts().next().is_some() {
        out.line(format_args!("\n{:16} {:>16}", "account", "NEURO"))?;
    }
    for (id, account) in ledger.accounts() {
        out.line(format_args!(
            "{:16} {:>16}",
            names.name(&id),
            Amount(account.balance).to_string()
        ))?;
    }
    Ok(())
}

pub fn balance(args: &BalanceArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let key = match &args.key {
        Some(text) => Names::read(&args.dir).find(text)?,
        None => signing_key(&args.dir, None)?.public_key(),
    };
    let ledger = node::read_ledger(&args.dir)?;
    out.line(Amount(ledger.account(&key).map_or(0, |account| account.balance)))?;
    Ok(CommandStatus::Done)
}

fn next_rules(ledger: &Ledger) -> String {
    let Some(RulesUpgrade { version, block }) = ledger.upgrade() else { return String::new() };
    let remedy = match ledger.unknown_upgrade() {
        Some(_) => "; this program does not support it: upgrade before then",
        None => "",
    };
    format!(", and version {version} from block {block} on{remedy}")
}

/// What an offline signer needs to know.
fn at(ledger: &Ledger) -> String {
    format!("{}:{}", ledger.rules().federation, ledger.height() + 1)
}

fn as_json(ledger: &Ledger, names: &Names) -> serde_json::Value {
    let supply = ledger.supply();
    let amount = |atoms| Amount(atoms).to_string();
    let members = ledger.members().iter().map(|(id, member)| {
        let funds = ledger.member_funds(id).unwrap_or_default();
        json!({
            "key": id, "name": names.name(id), "owner": member.owner, "stake": amount(funds.stake),
            "deposit": amount(member.deposit), "escrowed": amount(funds.escrowed),
            "balance": amount(funds.balance),
        })
    });
    let accounts = ledger.accounts().map(|(id, account)| {
        json!({ "key": id, "name": names.name(&id), "balance": amount(account.balance) })
    });
    json!({
        "height": ledger.height(),
        "supply": {
            "minted": amount(supply.minted), "liquid": amount(supply.liquid),
            "staked": amount(supply.staked), "escrowed": amount(supply.escrowed),
            "burnt": amount(supply.burnt),
        },
        "economy": ledger.economy(),
        "rules_version": ledger.rules_version(),
        "upgrade": ledger.upgrade().map(|u| json!({ "version": u.version, "block": u.block })),
        "members": members.collect::<Vec<_>>(),
        "spans": spans::as_json(ledger, names),
        "accounts": accounts.collect::<Vec<_>>(),
    })
}
