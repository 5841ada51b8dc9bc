//! `neuroshard node propose` and `node vote`: amendments to a running federation.

use std::path::PathBuf;

use super::datasets::DatasetPrinter;
use super::ledger::print_committed;
use crate::cli::Failure;
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::job::StopSignal;
use crate::job::federation::{
    Agenda, Amount, Changes, NodeDir, OpenProposal, RulesUpgrade, VoteEvent, VoteOutcome,
    Withdrawal,
};

/// Arguments of `node propose`.
#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("change").required(true).multiple(true),
    after_help = "\
Settings that can be amended: optim.lr, federation.tokens, outer.inner_steps,
federation.audit_percent, federation.byzantine_fraction, and all of [economy]."
)]
pub struct ProposeArgs {
    /// The directory of a running node.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Change a setting of the genesis file, such as optim.lr=0.001. Can be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE", group = "change")]
    settings: Vec<String>,
    /// Contribute this text or prepared dataset to the mixture, or change its weight there. All
    /// members can then read it.
    #[arg(long, value_name = "TEXT", group = "change")]
    data: Option<PathBuf>,
    /// Its share of the training sequences, relative to the other datasets; 0 removes it.
    #[arg(long, value_name = "N", requires = "data", default_value_t = 1)]
    weight: u32,
    /// Continue from the newest restore point at or before this round.
    #[arg(long, value_name = "ROUND", group = "change")]
    rollback: Option<u64>,
    /// Set the stake that a member was granted, in NEURO. Can be repeated.
    #[arg(long = "stake", value_name = "MEMBER=AMOUNT", group = "change")]
    stakes: Vec<String>,
    /// Remove a member. It keeps its earnings.
    #[arg(long, value_name = "MEMBER", group = "change")]
    remove: Option<String>,
    /// Reinstate a member that has defaulted in a dispute, and unlock its funds.
    #[arg(long, value_name = "MEMBER", group = "change")]
    reinstate: Option<String>,
    /// Let a member train on text that it does not share (docs/how-to/differential-privacy.md). It
    /// must have no unpaid spans.
    #[arg(long, value_name = "MEMBER", group = "change")]
    private: Option<String>,
    /// A member that gets the private member's text, and audits it. Can be repeated.
    #[arg(long = "auditor", value_name = "MEMBER", requires = "private")]
    auditors: Vec<String>,
    /// Upgrade to this version of the ledger's rules, instead of any other change.
    #[arg(long, value_name = "VERSION", group = "change", requires = "from_block")]
    #[arg(conflicts_with_all = ["settings", "data", "rollback", "stakes", "remove", "private"])]
    #[arg(conflicts_with = "reinstate")]
    rules_version: Option<u32>,
    /// The upgrade's activation block. All members must propose the same one.
    #[arg(long, value_name = "HEIGHT", requires = "rules_version")]
    from_block: Option<u64>,
}

/// Arguments of `node vote`.
#[derive(Debug, clap::Args)]
pub struct VoteArgs {
    /// The directory of a running node.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The proposal to back. Without it, list the proposals, settings and restore points.
    #[arg(value_name = "ID")]
    id: Option<String>,
    /// Withdraw this member's vote.
    #[arg(long, conflicts_with = "id")]
    withdraw: bool,
}

/// Runs `node propose`.
pub fn propose(args: &ProposeArgs, out: &mut Stdout) -> Result<(), Failure> {
    let dir = NodeDir::new(&args.dir);
    if let Some((version, block)) = args.rules_version.zip(args.from_block) {
        return print_committed(dir.propose_upgrade(RulesUpgrade { version, block })?, out);
    }
    let changes = Changes {
        settings: args.settings.clone(),
        stakes: args.stakes.iter().map(|text| parse_stake(text)).collect::<Result<_, _>>()?,
        remove: args.remove.clone(),
        reinstate: args.reinstate.clone(),
        private_member: args.private.clone().map(|member| (member, args.auditors.clone())),
        rollback: args.rollback,
        data: args.data.clone().map(|text| (text, args.weight)),
    };
    print_outcome(&dir.propose(&changes, &StopSignal::new(), event_printer())?, out)
}

/// Runs `node vote`.
pub fn vote(args: &VoteArgs, out: &mut Stdout) -> Result<(), Failure> {
    let dir = NodeDir::new(&args.dir);
    if args.withdraw {
        return match dir.withdraw_vote()? {
            Withdrawal::Vote(height) => print_committed(height, out),
            Withdrawal::Download => out.line("the node no longer fetches the proposed data"),
        };
    }
    match &args.id {
        Some(id) => print_outcome(&dir.vote(id, &StopSignal::new(), event_printer())?, out),
        None => print_agenda(&dir.agenda()?, out),
    }
}

fn parse_stake(text: &str) -> Result<(String, Amount), Failure> {
    let expected = || format!("--stake {text}: expected MEMBER=AMOUNT, such as jena=2");
    let (member, amount) = text.split_once('=').ok_or_else(expected)?;
    Ok((member.to_owned(), amount.parse()?))
}

/// The vote is cast even if nobody reads the output.
fn event_printer() -> impl Fn(VoteEvent<'_>) + Sync {
    let datasets = DatasetPrinter::default();
    move |event| match event {
        VoteEvent::Dataset(event) => datasets.print(event),
        VoteEvent::Voting { id, changes } => _ = print_changes(id, changes, &mut Stdout::new()),
        VoteEvent::Committed(height) => _ = print_committed(height, &mut Stdout::new()),
    }
}

fn print_outcome(outcome: &VoteOutcome, out: &mut Stdout) -> Result<(), Failure> {
    if let Some(earlier) = &outcome.replaced {
        out.line(format_args!("this replaces your vote for {earlier}"))?;
    }
    let Some(proposal) = &outcome.open else { return out.line("accepted") };
    print_backers(proposal, out)?;
    let vote = command_line(["node", "vote", "--dir", "DIR", &proposal.id]);
    next_commands(out, &[("the others vote with", vote)])
}

fn print_changes(id: &str, changes: &[String], out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!("proposal {id}"))?;
    changes.iter().try_for_each(|line| out.line(format_args!("  {line}")))
}

fn print_backers(proposal: &OpenProposal, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!(
        "  backed by {}: {:.1}% of the stake; it needs more than two thirds",
        proposal.backers.join(", "),
        100.0 * proposal.stake_share
    ))
}

fn print_agenda(agenda: &Agenda, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!("settings in round {}", agenda.round))?;
    for line in &agenda.settings {
        out.line(format_args!("  {line}"))?;
    }
    let points: Vec<_> = agenda.restore_points.iter().map(u64::to_string).collect();
    let points = if points.is_empty() { "none".to_owned() } else { points.join(", ") };
    out.line(format_args!("restore points (rounds): {points}"))?;
    for proposal in &agenda.proposals {
        print_changes(&proposal.id, &proposal.changes, out)?;
        print_backers(proposal, out)?;
    }
    if agenda.proposals.is_empty() {
        out.line("no amendment is proposed")?;
    }
    for (name, RulesUpgrade { version, block }) in &agenda.upgrades {
        out.line(format_args!("{name} proposes --rules-version {version} --from-block {block}"))?;
    }
    Ok(())
}
