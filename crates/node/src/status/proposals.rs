//! The open proposals, what they mean, and when a member is advised to make one.

use neuroshard_base::crypto::PeerId;
use neuroshard_page::count;
use neuroshard_protocol::{Amendment, ByzantineFraction, DataChange, Ledger, MemberChange, Seat};
use serde::{Deserialize, Serialize};

use crate::{Fact, NodeStatus, Severity, StartCommands, list};

/// An amendment that is open for votes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ProposalStatus {
    /// The ID to pass to `federation vote`.
    pub id: String,
    /// A description of its changes.
    pub changes: String,
    /// What would follow from those that do not explain themselves.
    #[serde(default)]
    pub effects: Vec<String>,
    /// The restore point to which it rolls back, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<u64>,
    /// The members that back it.
    pub backers: Vec<PeerId>,
    /// Their votes. More than two thirds of `total_votes` accept it.
    pub votes: u64,
    pub total_votes: u64,
}

impl ProposalStatus {
    /// The open proposals. `name` gives the names of members.
    pub(super) fn all(ledger: &Ledger, name: &dyn Fn(&PeerId) -> String) -> Vec<Self> {
        let members = ledger.members();
        let key = |seat: &Seat| Some(members.get(*seat)?.key);
        let proposals = ledger.proposals().iter().map(|proposal| Self {
            id: proposal.amendment.short_id(),
            changes: proposal.amendment.describe(ledger, name).join(", "),
            effects: effects(&proposal.amendment, ledger, name),
            rollback: proposal.amendment.rollback,
            backers: proposal.backers.iter().filter_map(key).collect(),
            votes: proposal.votes(members),
            total_votes: members.total_votes(),
        });
        proposals.collect()
    }
}

/// What `amendment` would do, in words that need no knowledge of the settings.
fn effects(
    amendment: &Amendment,
    ledger: &Ledger,
    name: &dyn Fn(&PeerId) -> String,
) -> Vec<String> {
    let mut effects = Vec::new();
    if let Some(to) = amendment.rollback {
        effects.push(format!("the training since round {to} would be undone"));
    }
    for (key, grant) in &amendment.join {
        let change = MemberChange {
            votes: Some(grant.votes),
            shares: Some(grant.shares),
            is_private: grant.is_private.then_some(true),
            places: Some(grant.places).filter(|places| *places > 0),
            key: None,
        };
        effects.push(format!("{} would join, {}", name(key), describe_change(&change)));
    }
    for (seat, change) in &amendment.members {
        let Some(member) = ledger.members().get(*seat) else { continue };
        effects.push(format!("{} would {}", name(&member.key), describe_change(change)));
    }
    effects.extend(amendment.byzantine_fraction.map(|fraction| match fraction.times(100) {
        _ if fraction == ByzantineFraction::ZERO => {
            "no update would be filtered, and any one would close a round".to_owned()
        }
        most => format!(
            "rounds would withstand cheaters with up to {most}% of the shares, and wait for twice \
             as much"
        ),
    }));
    let settings = [
        (amendment.lr.is_some(), "all members would train with another learning rate"),
        (amendment.total_batches.is_some(), "the run would end at another number of tokens"),
        (amendment.inner_steps.is_some(), "each round would have another number of steps"),
        (amendment.audit_percent.is_some(), "another share of the work would be replayed"),
        (amendment.volunteer_percent.is_some(), "volunteers could get another weight in a round"),
        (amendment.model_size.is_some(), "every trainer would need more memory and time"),
        (amendment.data != DataChange::None, "all members would train on another mixture of texts"),
        (!amendment.keep.is_empty(), "work that may be false would count as clean"),
        (amendment.economy.is_some(), "pay or fees would change"),
    ];
    effects.extend(settings.iter().filter(|it| it.0).map(|it| it.1.to_owned()));
    effects
}

/// What a member would do after `change`.
fn describe_change(change: &MemberChange) -> String {
    let MemberChange { key, votes, shares, is_private, places } = *change;
    let parts = [
        key.map(|_| "belong to whoever has the new key".to_owned()),
        shares.map(|shares| format!("train with {}", count(shares.into(), "share"))),
        votes.map(|votes| match votes {
            0 => "have no vote".to_owned(),
            _ => format!("have {}, for which it must stay online", count(votes.into(), "vote")),
        }),
        is_private.map(|is_private| match is_private {
            true => "train on a private text, which nobody can audit".to_owned(),
            false => "train on the shared text".to_owned(),
        }),
        places.map(|places| match places {
            0 => "host no volunteers".to_owned(),
            _ => format!(
                "host up to {}: strangers whose work only it checks, and who could plant a \
                 backdoor",
                count(places.into(), "volunteer")
            ),
        }),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join(", and ")
}

impl NodeStatus {
    pub(super) fn proposal(
        &self,
        proposal: &ProposalStatus,
        commands: &StartCommands,
        now: u64,
    ) -> Fact {
        let ProposalStatus { id, changes, effects, backers, votes, total_votes, .. } = proposal;
        let names = list(backers.iter().map(|id| self.name(id)));
        let tally =
            format!("backed by {names}: {votes} of {total_votes} votes; needs over two thirds");
        let fact = |value, severity| Fact::new("proposal", value).with_severity(severity);
        let point = proposal.rollback.and_then(|round| self.losses.restore_point(round));
        if point.is_some_and(|point| point.is_refused()) {
            let detail = format!("do not back it: {changes}; {tally}");
            return fact("would bring back a cheater's work", Severity::Warning).detail(detail);
        }
        if !self.may_propose(now) || backers.contains(&self.member) {
            return fact("is open", Severity::Waiting)
                .detail(format!("{tally}; it says: {changes}"));
        }
        let mut effects = effects.clone();
        effects.extend(point.and_then(|it| it.taint).map(|it| format!("that restore point {it}")));
        let meaning = if effects.is_empty() { changes.clone() } else { effects.join("; ") };
        let exact = if effects.is_empty() { String::new() } else { format!(" Exactly: {changes}") };
        let detail =
            format!("if it is accepted: {meaning}. To decline, do nothing. It is {tally}.{exact}");
        let fact = fact("awaits your vote", Severity::Waiting).detail(detail.trim_end_matches('.'));
        fact.fix_with(&format!("{} {id}", commands.vote))
    }

    /// Whether this member can propose, vote and invite at Unix time `now`.
    pub(super) fn may_propose(&self, now: u64) -> bool {
        self.is_alive(now) && self.own().is_some_and(|own| own.votes > 0)
    }

    /// Adds to `fact` the command that proposes these `arguments`, or else why this member cannot
    /// run it at Unix time `now`.
    pub(super) fn offer_proposal(
        &self,
        fact: Fact,
        arguments: &str,
        commands: &StartCommands,
        now: u64,
    ) -> Fact {
        let obstacle = match self.own() {
            _ if self.may_propose(now) => {
                return fact.fix_with(&format!("{} {arguments}", commands.propose));
            }
            Some(own) if own.votes > 0 => "Once this member runs again, it can propose",
            _ => "This member has no votes, so ask one that has to propose",
        };
        let detail = format!("{}. {obstacle} `{arguments}`", fact.detail);
        fact.detail(detail)
    }

    /// Like [`Self::offer_proposal`] for a rollback, unless one that goes as far back is open.
    pub(super) fn offer_rollback(
        &self,
        fact: Fact,
        to: u64,
        commands: &StartCommands,
        now: u64,
    ) -> Fact {
        match self.proposed_rollback(to) {
            Some(round) => {
                let detail =
                    format!("{}. A rollback to round {round} is being voted on", fact.detail);
                fact.detail(detail)
            }
            None => self.offer_proposal(fact, &format!("--rollback {to}"), commands, now),
        }
    }

    /// The restore point of an open proposal that rolls back at least to the round `to`.
    pub(super) fn proposed_rollback(&self, to: u64) -> Option<u64> {
        let is_refused = |round| self.losses.restore_point(round).is_some_and(|it| it.is_refused());
        let mut rollbacks = self.proposals.iter().filter_map(|proposal| proposal.rollback);
        rollbacks.find(|round| *round <= to && !is_refused(*round))
    }
}
