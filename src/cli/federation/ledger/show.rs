//! `neuroshard ledger show`.

use std::path::PathBuf;

use neuroshard_base::crypto::PeerId;
use neuroshard_node as node;
use neuroshard_protocol::{Amount, Conviction, Grant, Ledger, Member};
use neuroshard_volunteer::VolunteerDir;
use serde_json::json;

use super::{Names, member_dir, spans, volunteer};
use crate::cli::output::Stdout;
use crate::cli::volunteer_dir::path_or_volunteer;
use crate::cli::{CommandStatus, Failure};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard ledger show
  neuroshard ledger show member --json

Your balance is what you can spend. Pay goes into a member's deposit first. A volunteer
without a place has no current ledger, and asks its host for its balance.")]
pub struct Args {
    /// Your member's directory. It may be running. Default: member, or else your volunteer's.
    #[arg(value_name = "DIR", value_parser = path_or_volunteer())]
    dir: Option<PathBuf>,
    /// Print everything as JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let path = member_dir::given_or_default(args.dir.as_deref());
    // Without a place, a volunteer's copy of the ledger is out of date.
    if let Some(dir) = VolunteerDir::open(&path).filter(|dir| !dir.is_seated()) {
        return volunteer::show_balance(&dir, args.json, out);
    }
    let dir = member_dir::open(&path)?;
    let ledger = node::read_ledger(&path)?;
    // The users of a shared directory can read the ledger, but not the key.
    let own_key = dir.signing_key().ok().map(|key| key.public_key());
    // The genesis file also names the founders that have left.
    let names = Names::read(&path).with_genesis(&dir.genesis()?);
    if args.json {
        out.json(&as_json(&ledger, &names, own_key))?;
        return Ok(CommandStatus::Done);
    }
    let supply = ledger.supply();
    let economy = ledger.charter().economy;
    if let Some(key) = &own_key {
        out.line(format_args!("balance     {} NEURO", Amount(ledger.accounts().balance(key))))?;
    }
    out.line(format_args!("block       {}", ledger.height()))?;
    out.line(format_args!("to sign elsewhere: --at {}", at(&ledger)))?;
    out.line(format_args!("amendments  {}", ledger.charter().number))?;
    let fingerprint = node::validator_fingerprint(&ledger.members().validators());
    out.line(format_args!("validators' fingerprint: {fingerprint}"))?;
    let signers = node::validator_fingerprint(ledger.last_validators());
    if signers != fingerprint {
        out.line(format_args!("that of the last block's signers: {signers}"))?;
    }
    out.line("\nNEURO")?;
    for (what, atoms) in [
        ("minted", supply.minted),
        ("liquid", supply.liquid),
        ("in deposits", supply.deposited),
        ("burnt", supply.burnt),
    ] {
        out.line(format_args!("  {what:12} {:>20}", Amount(atoms)))?;
    }
    out.line("\nrewards and fees")?;
    out.line(format_args!("  round reward, for one batch per step      {}", economy.round_pay))?;
    out.line(format_args!("  uptime reward per round, shared by votes  {}", economy.uptime_pay))?;
    let percent = economy.dataset_percent;
    out.line(format_args!("  dataset reward, of the round reward       {percent}%"))?;
    out.line(format_args!("  transfer fee, which is burnt              {}", economy.transfer_fee))?;
    print_members(&ledger, &names, out)?;
    print_accounts(&ledger, &names, out)?;
    print_slashings(&ledger, &names, out)?;
    spans::print(&ledger, &names, out)?;
    Ok(CommandStatus::Done)
}

fn print_members(ledger: &Ledger, names: &Names, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!(
        "\n{:18} {:>4} {:>5} {:>7} {:>14} {:>14} {:>10}  state",
        "member", "seat", "votes", "shares", "deposit", "reserve", "audit rate"
    ))?;
    for member in ledger.members().iter() {
        let Grant { votes, shares, .. } = member.grant;
        let funds = ledger.member_funds(member.seat).unwrap_or_default();
        out.line(format_args!(
            "{:18} {:>4} {votes:>5} {shares:>7} {:>14} {:>14} {:>9.1}%  {}",
            names.name(&member.key),
            member.seat.0,
            Amount(funds.deposit),
            Amount(funds.reserve),
            100.0 * node::MemberStatus::audit_chance(ledger, member),
            state(ledger, member)
        ))?;
    }
    Ok(())
}

fn state(ledger: &Ledger, member: &Member) -> &'static str {
    if member.is_removed() {
        "removed"
    } else if ledger.convictions().is_suspended(member.seat) {
        "suspended"
    } else if member.grant.is_private {
        "private"
    } else {
        "active"
    }
}

fn print_accounts(ledger: &Ledger, names: &Names, out: &mut Stdout) -> Result<(), Failure> {
    if ledger.accounts().iter().next().is_some() {
        out.line(format_args!("\n{:18} {:>16}", "account", "NEURO"))?;
    }
    for (key, account) in ledger.accounts().iter() {
        out.line(format_args!("{:18} {:>16}", names.name(&key), Amount(account.balance)))?;
    }
    Ok(())
}

fn print_slashings(ledger: &Ledger, names: &Names, out: &mut Stdout) -> Result<(), Failure> {
    let convictions = ledger.convictions().recent();
    if !convictions.is_empty() {
        out.line(format_args!(
            "\n{:18} {:>4} {:>8} {:>14}  reason",
            "slashed", "seat", "round", "forfeited"
        ))?;
    }
    for Conviction { seat, member, round, offence, forfeited, .. } in convictions {
        let name = names.name(ledger.members().get(*seat).map_or(member, |now| &now.key));
        let forfeited = Amount(*forfeited);
        out.line(format_args!("{name:18} {:>4} {round:>8} {forfeited:>14}  {offence}", seat.0))?;
    }
    Ok(())
}

/// What an offline signer needs to know.
fn at(ledger: &Ledger) -> String {
    format!("{}:{}", ledger.rules().federation, ledger.next_height())
}

fn as_json(ledger: &Ledger, names: &Names, own_key: Option<PeerId>) -> serde_json::Value {
    let supply = ledger.supply();
    let amount = |atoms| Amount(atoms).to_string();
    let members = ledger.members().iter().map(|member| member_json(ledger, member, names));
    let accounts = ledger.accounts().iter().map(|(key, account)| {
        json!({ "key": key, "name": names.name(&key), "balance": amount(account.balance) })
    });
    let slashings = ledger.convictions().recent().iter().map(|it| {
        json!({
            "seat": it.seat, "key": it.member, "round": it.round, "offence": it.offence,
            "forfeited": amount(it.forfeited),
        })
    });
    json!({
        "key": own_key,
        "balance": own_key.map(|key| amount(ledger.accounts().balance(&key))),
        "height": ledger.height(),
        "at": at(ledger),
        "supply": {
            "minted": amount(supply.minted), "liquid": amount(supply.liquid),
            "deposited": amount(supply.deposited), "burnt": amount(supply.burnt),
        },
        "amendments": ledger.charter().number,
        "economy": ledger.charter().economy,
        "members": members.collect::<Vec<_>>(),
        "slashings": slashings.collect::<Vec<_>>(),
        "spans": spans::as_json(ledger, names),
        "accounts": accounts.collect::<Vec<_>>(),
    })
}

fn member_json(ledger: &Ledger, member: &Member, names: &Names) -> serde_json::Value {
    let Member { seat, key, grant, .. } = *member;
    let funds = node::FundsStatus::new(ledger, &key);
    json!({
        "seat": seat, "key": key, "name": names.name(&key), "state": state(ledger, member),
        "votes": grant.votes, "shares": grant.shares, "private": grant.is_private,
        "places": grant.places, "place": member.place, "code": member.code,
        "owner": ledger.deposit(seat).map(|deposit| deposit.owner),
        "deposit": funds.deposit, "unsettled": funds.unsettled,
        "reserve": funds.reserve, "balance": funds.balance,
        "audit_rate": node::MemberStatus::audit_chance(ledger, member),
    })
}
