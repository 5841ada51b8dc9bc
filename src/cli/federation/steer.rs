//! `neuroshard node propose`, `node vote` and `node leave`: amendments to a running federation.

use std::path::PathBuf;
use std::str::FromStr;

use super::datasets::DatasetPrinter;
use super::ledger::print_committed;
use super::tolerance::{ConsentArgs, change_lines, titled_lines};
use crate::cli::Failure;
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::job::StopSignal;
use crate::job::federation::{
    Ballot, Changes, MemberChange, NodeDir, OpenProposal, PeerId, ToleranceChange, VoteOutcome,
    Withdrawal,
};

/// Arguments of `node propose`.
#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("change").required(true).multiple(true),
    after_help = "\
All changes of one command form one amendment. MEMBER is a name, a public key, or seat:N, and every
flag with a MEMBER can be repeated.

Settings that can be amended: optim.lr, federation.tokens (which ends or extends the run),
outer.inner_steps, federation.audit_percent, federation.byzantine_fraction, volunteers.percent, and
all of [economy]."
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
    /// Grow the model to its next size.
    #[arg(long, group = "change")]
    grow: bool,
    /// Set a member's votes. A member with votes is a validator, and should always be online.
    #[arg(long, value_name = "MEMBER=N", group = "change")]
    votes: Vec<String>,
    /// Set the batches that a member trains per inner step, which are also its weight.
    #[arg(long, value_name = "MEMBER=N", group = "change")]
    batches: Vec<String>,
    /// Set how many volunteers a validator may seat. `node host` does that for this member.
    #[arg(long, value_name = "MEMBER=N", group = "change")]
    places: Vec<String>,
    /// Replace a member's lost or stolen key with a new one from `node key`.
    #[arg(long, value_name = "MEMBER=KEY", group = "change")]
    key: Vec<String>,
    /// Let a member train on text that it does not share, without audits or pay
    /// (docs/how-to/differential-privacy.md). MEMBER=false ends that.
    #[arg(long, value_name = "MEMBER", group = "change")]
    private: Vec<String>,
    /// Remove a member. It keeps its earnings.
    #[arg(long, value_name = "MEMBER", group = "change")]
    remove: Vec<String>,
    /// End the suspension of a slashed member.
    #[arg(long, value_name = "MEMBER", group = "change")]
    reinstate: Vec<String>,
    #[command(flatten)]
    consent: ConsentArgs,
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
    /// Withdraw this member's vote for ID. A member can back eight proposals at a time.
    #[arg(long, requires = "id")]
    withdraw: bool,
    #[command(flatten)]
    consent: ConsentArgs,
}

/// Arguments of `node leave`.
#[derive(Debug, clap::Args)]
pub struct LeaveArgs {
    /// The directory of a running node.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    #[command(flatten)]
    consent: ConsentArgs,
}

/// Runs `node propose`.
pub fn propose(args: &ProposeArgs, out: &mut Stdout) -> Result<(), Failure> {
    let changes = Changes {
        settings: args.settings.clone(),
        members: args.member_changes()?,
        remove: args.remove.clone(),
        reinstate: args.reinstate.clone(),
        grow: args.grow,
        rollback: args.rollback,
        data: args.data.clone().map(|text| (text, args.weight)),
    };
    let datasets = DatasetPrinter::default();
    let dir = NodeDir::new(&args.dir);
    let ballot = dir.draft_proposal(&changes, &StopSignal::new(), |event| datasets.print(event))?;
    if changes.settings.iter().any(|setting| setting.starts_with("volunteers.")) {
        ballot.risks.iter().for_each(|risk| tracing::warn!("this amendment {risk}"));
    }
    print_outcome(&cast(ballot, &[], &args.consent, out)?, out)
}

/// Runs `node vote`.
pub fn vote(args: &VoteArgs, out: &mut Stdout) -> Result<(), Failure> {
    let dir = NodeDir::new(&args.dir);
    let Some(id) = &args.id else { return print_agenda(&dir, out) };
    if args.withdraw {
        return match dir.withdraw_vote(id)? {
            Withdrawal::Vote(height) => print_committed(height, out),
            Withdrawal::Download => out.line("the node no longer fetches the proposed data"),
        };
    }
    let datasets = DatasetPrinter::default();
    let ballot = dir.draft_vote(id, &StopSignal::new(), |event| datasets.print(event))?;
    // Unlike the flags of a proposal, an ID does not tell the operator what it signs.
    let risks = ballot.risks.clone();
    print_outcome(&cast(ballot, &risks, &args.consent, out)?, out)
}

/// Runs `node leave`.
pub fn leave(args: &LeaveArgs, out: &mut Stdout) -> Result<(), Failure> {
    cast(NodeDir::new(&args.dir).draft_leave()?, &[], &args.consent, out)?;
    out.line(
        "this member has asked to leave, and the validators' nodes accept that automatically. Keep \
         its node and trainer running until they stop, so that its last spans can be audited. Then \
         its deposit is paid to its owner",
    )
}

impl ProposeArgs {
    fn member_changes(&self) -> Result<Vec<(String, MemberChange)>, Failure> {
        let none = MemberChange::default();
        let mut changes = Vec::new();
        for text in &self.votes {
            let (member, votes) = assignment("--votes", text, "N, such as jena=1", parse)?;
            changes.push((member, MemberChange { votes: Some(votes), ..none }));
        }
        for text in &self.batches {
            let (member, batches) = assignment("--batches", text, "N, such as jena=2", parse)?;
            changes.push((member, MemberChange { batches: Some(batches), ..none }));
        }
        for text in &self.places {
            let (member, places) = assignment("--places", text, "N, such as jena=4", parse)?;
            changes.push((member, MemberChange { places: Some(places), ..none }));
        }
        for text in &self.key {
            let expected = "KEY, with a public key from `neuroshard node key`";
            let (member, key) = assignment("--key", text, expected, parse::<PeerId>)?;
            changes.push((member, MemberChange { key: Some(key), ..none }));
        }
        for text in &self.private {
            let text = if text.contains('=') { text.clone() } else { format!("{text}=true") };
            let (member, is_private) = assignment("--private", &text, "false, or MEMBER", parse)?;
            changes.push((member, MemberChange { is_private: Some(is_private), ..none }));
        }
        Ok(changes)
    }
}

/// Parses the `MEMBER=VALUE` of a flag.
fn assignment<T>(
    flag: &str,
    text: &str,
    expected: &str,
    parse_value: impl Fn(&str) -> Option<T>,
) -> Result<(String, T), Failure> {
    let wrong = || format!("{flag} {text}: expected MEMBER={expected}");
    let (member, value) = text.split_once('=').ok_or_else(wrong)?;
    Ok((member.to_owned(), parse_value(value).ok_or_else(wrong)?))
}

fn parse<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

/// Shows a ballot, asks if it lowers the fault tolerance or has `risks`, and casts it.
pub fn cast(
    ballot: Ballot,
    risks: &[&str],
    consent: &ConsentArgs,
    out: &mut Stdout,
) -> Result<VoteOutcome, Failure> {
    // The vote is cast even if nobody reads the output.
    _ = print_amendment(&ballot.id, &ballot.changes, ballot.tolerance.as_ref(), out);
    consent.confirm_with_risks(ballot.tolerance.as_ref(), risks)?;
    let outcome = ballot.cast()?;
    if let Some(height) = outcome.height {
        print_committed(height, out)?;
    }
    Ok(outcome)
}

pub fn print_outcome(outcome: &VoteOutcome, out: &mut Stdout) -> Result<(), Failure> {
    let Some(proposal) = &outcome.open else { return out.line("accepted") };
    print_backers(proposal, out)?;
    let vote = command_line(["node", "vote", "--dir", "DIR", &proposal.id]);
    next_commands(out, &[("the others vote with", vote)])
}

fn print_amendment(
    id: &str,
    changes: &[String],
    tolerance: Option<&ToleranceChange>,
    out: &mut Stdout,
) -> Result<(), Failure> {
    out.line(format_args!("proposal {id}"))?;
    let tolerance = tolerance.map(|change| change_lines(change, "if it is accepted"));
    let mut lines = changes.iter().chain(tolerance.iter().flatten());
    lines.try_for_each(|line| out.line(format_args!("  {line}")))
}

fn print_backers(proposal: &OpenProposal, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!(
        "  backed by {}: {} of {} votes; it needs more than two thirds",
        proposal.backers.join(", "),
        proposal.votes,
        proposal.total_votes
    ))
}

fn print_agenda(dir: &NodeDir, out: &mut Stdout) -> Result<(), Failure> {
    let agenda = dir.agenda()?;
    out.line(format_args!("settings in round {}", agenda.round))?;
    for line in &agenda.settings {
        out.line(format_args!("  {line}"))?;
    }
    out.line(titled_lines("fault tolerance", &agenda.tolerance).join("\n"))?;
    let points: Vec<_> = agenda.restore_points.iter().map(u64::to_string).collect();
    let points = if points.is_empty() { "none".to_owned() } else { points.join(", ") };
    out.line(format_args!("restore points (rounds): {points}"))?;
    for point in dir.status().map(|status| status.losses.restore_points).unwrap_or_default() {
        if agenda.restore_points.contains(&point.round) {
            out.line(format_args!("  round {}: {}", point.round, point.describe_losses()))?;
        }
    }
    for proposal in &agenda.proposals {
        print_amendment(&proposal.id, &proposal.changes, proposal.tolerance.as_ref(), out)?;
        print_backers(proposal, out)?;
    }
    if agenda.proposals.is_empty() {
        out.line("no amendment is proposed")?;
    }
    Ok(())
}
