//! `neuroshard federation propose`, `vote` and `leave`: amendments to a running federation.

use std::path::PathBuf;

use neuroshard_volunteer::VolunteerDir;
use serde_json::json;

use super::corpora::{self, CORPORA, LabelArgs};
use super::datasets::DatasetPrinter;
use super::ledger::print_committed;
use super::tolerance::{ConsentArgs, change_lines, titled_lines};
use super::{MEMBER_DIR, member_dir};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::text_args::TextArgs;
use crate::cli::volunteer_dir::path_or_volunteer;
use crate::cli::{CommandStatus, Failure};
use crate::job::StopSignal;
use crate::job::federation::{
    Agenda, Ballot, Changes, MemberChange, NodeDir, OpenProposal, ToleranceChange, VoteOutcome,
    Withdrawal,
};

/// Arguments of `federation propose`.
#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("change").required(true).multiple(true),
    after_help = "\
Examples:
  neuroshard federation propose --set optim.lr=0.001
  neuroshard federation propose --data books/ --license CC0-1.0
  neuroshard federation propose --grant jena.votes=1 --grant jena.shares=2

Your member must be running. All changes of one command take effect together, once more than two
thirds of the votes back them. MEMBER is a name, a public key, or seat:N, and every flag with a
MEMBER can be repeated. Without votes, you can propose only about your own corpora.

Settings that can change: optim.lr, federation.tokens (which ends or extends the run),
outer.inner_steps, federation.audit_percent, federation.byzantine_fraction, volunteers.percent, and
all of [economy]."
)]
pub struct ProposeArgs {
    /// Your member's directory.
    #[arg(value_name = "DIR", default_value = MEMBER_DIR)]
    dir: PathBuf,
    /// Change a setting, such as optim.lr=0.001. Can be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE", group = "change")]
    settings: Vec<String>,
    /// Offer this text as a corpus of yours, which all members can then read. It is named as for
    /// `train`. WEIGHT is how often it is sampled, relative to the other corpora. Default: 1.
    #[arg(long, value_name = "PATH[=WEIGHT]", group = "change")]
    data: Option<PathBuf>,
    /// Change a corpus that the federation has: its weight, where 0 removes it, or else the
    /// --license or --corpus-name of one of yours.
    #[arg(long, value_name = "[OWNER/]NAME[=WEIGHT]", group = "change", conflicts_with = "data")]
    corpus: Option<String>,
    /// Change what a member may do. MEMBER.votes=N: its votes, for which it must stay online.
    /// MEMBER.shares=N: the batches that it trains per step. MEMBER.places=N: how many volunteers
    /// it may host. MEMBER.private=true|false: whether it trains on text that it does not share,
    /// without audits or pay.
    #[arg(long, value_name = "MEMBER.WHAT=VALUE", group = "change")]
    grant: Vec<String>,
    /// Remove a member. It keeps its earnings.
    #[arg(long, value_name = "MEMBER", group = "change")]
    remove: Vec<String>,
    #[command(flatten)]
    consent: ConsentArgs,
    /// Continue from the newest restore point at or before this round. 0 names the initial weights.
    #[arg(long, value_name = "ROUND", group = "change", help_heading = "Advanced")]
    rollback: Option<u64>,
    /// Grow the model to its next size.
    #[arg(long, group = "change", help_heading = "Advanced")]
    grow: bool,
    /// Replace a member's lost or stolen key with a new one from `neuroshard key`.
    #[arg(long, value_name = "MEMBER=KEY", group = "change", help_heading = "Advanced")]
    key: Vec<String>,
    /// End the suspension of a slashed member.
    #[arg(long, value_name = "MEMBER", group = "change", help_heading = "Advanced")]
    reinstate: Vec<String>,
    /// Keep the work of a slashed member in the model, and let it count as clean.
    #[arg(long, value_name = "MEMBER", group = "change", help_heading = "Advanced")]
    keep: Vec<String>,
    #[command(flatten)]
    labels: LabelArgs,
    #[command(flatten, next_help_heading = CORPORA)]
    text: TextArgs,
}

/// Arguments of `federation vote`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard federation vote
  neuroshard federation vote $ID

The first command lists the open proposals with their IDs, the current settings, the corpora and the
restore points. To vote, your member must be running.")]
pub struct VoteArgs {
    /// Your member's directory.
    #[arg(value_name = "DIR", default_value = MEMBER_DIR)]
    dir: PathBuf,
    /// The proposal to vote for, such as another member's invitation.
    #[arg(value_name = "ID")]
    id: Option<String>,
    /// Withdraw your vote for ID. A member can back eight proposals at a time.
    #[arg(long, conflicts_with = "json")]
    withdraw: bool,
    #[command(flatten)]
    consent: ConsentArgs,
    /// Print the list as JSON.
    #[arg(long)]
    json: bool,
}

/// Arguments of `federation leave`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard federation leave

Keep your member running until it stops by itself, so that its last work can be audited. Its deposit
is then paid out. This cannot be undone; to take a break instead, just stop the member.

A volunteer stops at once, and its service is removed. It keeps its key, its pay and the model.")]
pub struct LeaveArgs {
    /// Your member's directory. Default: member, or else your volunteer's.
    #[arg(value_name = "DIR", value_parser = path_or_volunteer())]
    dir: Option<PathBuf>,
    #[command(flatten)]
    consent: ConsentArgs,
}

/// Runs `federation propose`.
pub fn propose(args: &ProposeArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let grants = args.grant.iter().map(|text| parse_grant(text));
    let keys = args.key.iter().map(|text| parse_key(text));
    let changes = Changes {
        settings: args.settings.clone(),
        members: grants.chain(keys).collect::<Result<_, _>>()?,
        remove: args.remove.clone(),
        reinstate: args.reinstate.clone(),
        keep: args.keep.clone(),
        grow: args.grow,
        rollback: args.rollback,
        data: args.data.clone(),
        text: args.text.options(),
        corpus: args.corpus.clone(),
        labels: args.labels.labels(),
    };
    let datasets = DatasetPrinter::default();
    let dir = member_dir::open(&args.dir)?;
    let ballot = dir.draft_proposal(&changes, &StopSignal::new(), |event| datasets.print(event))?;
    if changes.settings.iter().any(|setting| setting.starts_with("volunteers.")) {
        ballot.risks.iter().for_each(|risk| tracing::warn!("this amendment {risk}"));
    }
    print_outcome(&cast(ballot, &[], &args.consent, out)?, out)?;
    Ok(CommandStatus::Done)
}

/// Runs `federation vote`.
pub fn vote(args: &VoteArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let as_id = |text: &str| text.bytes().all(|it| it.is_ascii_hexdigit()).then(|| text.to_owned());
    let (dir, id) =
        member_dir::open_with_value(&args.dir, args.id.clone(), "the ID of a proposal", as_id)?;
    match id {
        None if args.withdraw => {
            return Err("--withdraw needs an ID; `neuroshard federation vote` lists them".into());
        }
        None if args.json => out.json(&agenda_json(&dir.agenda()?))?,
        None => print_agenda(&dir, out)?,
        Some(_) if args.json => return Err("--json lists all proposals; leave out the ID".into()),
        Some(id) if args.withdraw => match dir.withdraw_vote(&id)? {
            Withdrawal::Vote(height) => print_committed(height, out)?,
            Withdrawal::Download => out.line("the node no longer fetches the proposed data")?,
        },
        Some(id) => {
            let datasets = DatasetPrinter::default();
            let ballot = dir.draft_vote(&id, &StopSignal::new(), |event| datasets.print(event))?;
            // Unlike the flags of a proposal, an ID does not tell the operator what it signs.
            let risks = ballot.risks.clone();
            print_outcome(&cast(ballot, &risks, &args.consent, out)?, out)?;
        }
    }
    Ok(CommandStatus::Done)
}

/// Runs `federation leave`.
pub fn leave(args: &LeaveArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let dir = member_dir::given_or_default(args.dir.as_deref());
    if let Some(dir) = VolunteerDir::open(&dir) {
        return super::volunteer::leave(&dir, out);
    }
    cast(member_dir::open(&dir)?.draft_leave()?, &[], &args.consent, out)?;
    out.line(
        "this member has asked to leave, and the validators' nodes accept that automatically. Keep \
         its node and trainer running until they stop, so that its last spans can be audited. Then \
         its deposit is paid to its owner",
    )?;
    Ok(CommandStatus::Done)
}

/// Parses the `MEMBER.WHAT=VALUE` of `--grant`. The member's name may contain dots.
fn parse_grant(text: &str) -> Result<(String, MemberChange), Failure> {
    let parse = || {
        let (target, value) = text.split_once('=')?;
        let (member, what) = target.rsplit_once('.')?;
        let mut change = MemberChange::default();
        match what {
            "votes" => change.votes = Some(value.parse().ok()?),
            "shares" => change.shares = Some(value.parse().ok()?),
            "places" => change.places = Some(value.parse().ok()?),
            "private" => change.is_private = Some(value.parse().ok()?),
            _ => return None,
        }
        Some((member.to_owned(), change))
    };
    let expected = "MEMBER.votes=N, MEMBER.shares=N, MEMBER.places=N or MEMBER.private=true|false";
    parse().ok_or_else(|| format!("--grant {text}: expected {expected}").into())
}

/// Parses the `MEMBER=KEY` of `--key`.
fn parse_key(text: &str) -> Result<(String, MemberChange), Failure> {
    let wrong =
        || format!("--key {text}: expected MEMBER=KEY, with a public key from `neuroshard key`");
    let (member, key) = text.split_once('=').ok_or_else(wrong)?;
    let key = key.parse().map_err(|_| wrong())?;
    Ok((member.to_owned(), MemberChange { key: Some(key), ..MemberChange::default() }))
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
    consent.confirm(ballot.tolerance.as_ref(), risks)?;
    let outcome = ballot.cast()?;
    if let Some(height) = outcome.height {
        print_committed(height, out)?;
    }
    Ok(outcome)
}

pub fn print_outcome(outcome: &VoteOutcome, out: &mut Stdout) -> Result<(), Failure> {
    let Some(proposal) = &outcome.open else { return out.line("accepted") };
    print_next_vote(proposal, out)
}

fn print_next_vote(proposal: &OpenProposal, out: &mut Stdout) -> Result<(), Failure> {
    print_backers(proposal, out)?;
    let vote = command_line(["federation", "vote", &proposal.id]);
    next_commands(out, &[("the others vote with", vote)])
}

/// Prints a proposal that was cast without a review, and how the others vote for it.
pub fn print_offer(proposal: &OpenProposal, out: &mut Stdout) -> Result<(), Failure> {
    print_amendment(&proposal.id, &proposal.changes, None, out)?;
    print_next_vote(proposal, out)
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
    // Without names, the settings list the datasets.
    if agenda.corpora.iter().any(|corpus| corpus.entry.size.is_some()) {
        out.line("corpora")?;
        for line in corpora::lines(&agenda.corpora) {
            out.line(format_args!("  {line}"))?;
        }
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

fn agenda_json(agenda: &Agenda) -> serde_json::Value {
    let proposal = |it: &OpenProposal| {
        json!({
            "id": it.id, "changes": it.changes, "backers": it.backers, "votes": it.votes,
            "total_votes": it.total_votes,
            "lowers_tolerance": it.tolerance.as_ref().is_some_and(|change| change.is_worse),
            "private_trust": it.tolerance.as_ref().map_or(&[][..], |change| &change.private_trust),
            "corpus": it.corpus.as_ref().map(corpora::to_json),
        })
    };
    json!({
        "round": agenda.round,
        "settings": agenda.settings,
        "corpora": Vec::from_iter(agenda.corpora.iter().map(corpora::to_json)),
        "tolerance": Vec::from_iter(agenda.tolerance.lines()),
        "restore_points": agenda.restore_points,
        "proposals": Vec::from_iter(agenda.proposals.iter().map(proposal)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_changes_one_field_of_one_member() {
        let none = MemberChange::default();
        for (text, member, change) in [
            ("jena.votes=2", "jena", MemberChange { votes: Some(2), ..none }),
            ("uni.jena.shares=3", "uni.jena", MemberChange { shares: Some(3), ..none }),
            ("seat:4.places=0", "seat:4", MemberChange { places: Some(0), ..none }),
            ("jena.private=false", "jena", MemberChange { is_private: Some(false), ..none }),
        ] {
            assert_eq!(parse_grant(text).unwrap(), (member.to_owned(), change));
        }
        for text in ["jena", "jena=1", "jena.votes", "jena.weight=1", "jena.shares=65536"] {
            let error = parse_grant(text).unwrap_err().to_string();
            assert!(error.starts_with(&format!("--grant {text}: expected")), "{error}");
        }
    }
}
