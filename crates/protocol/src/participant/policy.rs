//! Local policy: the amendments that a validator's node backs without its operator.
//!
//! None of this is part of the ledger's rules. Each wish is an amendment of its own, and all nodes
//! rank them alike, so that their backings meet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use neuroshard_base::crypto::PeerId;

use crate::economy::share;
use crate::{
    Amendment, ByzantineFraction, CodeKind, Grant, Ledger, MAX_BACKINGS, Member, Offence, Payload,
    PlaceApplication, Seat,
};

/// What an operator allows its node to back. Whatever this says, a node backs requests to leave, a
/// member's first reinstatement after a concession, and its removal after any other slashing but a
/// timeout.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Amendments that the operator has approved, such as its own invitations.
    pub approved: Vec<Amendment>,
    /// Whether it backs other validators' invitations with the default grant, which has no vote,
    /// once more than a third of the votes backs them.
    pub backs_invitations: bool,
    /// Whether it backs a growth of the model once enough trainers report the capacity for it.
    pub backs_growth: bool,
    /// Whether it leaves even a short rollback after proven fraud to its operator.
    pub declines_rollbacks: bool,
    /// A host's applicants that are present, the first in line first.
    pub applicants: Vec<(PlaceApplication, CodeKind)>,
    /// The names that a host has given to the keys of its personal codes.
    pub names: BTreeMap<PeerId, String>,
    /// Its volunteers whose codes it has revoked.
    pub revoked: BTreeSet<PeerId>,
    /// Its volunteers that have not been connected to it for minutes.
    pub offline: BTreeSet<PeerId>,
    /// How long a new volunteer may download before the rounds that it misses count against it.
    pub download_time: Duration,
}

impl Policy {
    /// The valid amendments that this policy backs now, most urgent first.
    pub fn wanted(&self, ledger: &Ledger) -> Vec<Amendment> {
        let members = ledger.members().invited();
        let mut wanted = Vec::from_iter(members.clone().filter_map(|it| sanction(ledger, it.seat)));
        let proposed = ledger.proposals().iter();
        let leaving = proposed.clone().filter(|proposal| {
            proposal.backers.iter().any(|seat| proposal.amendment == Amendment::removal(*seat))
        });
        wanted.extend(leaving.map(|proposal| proposal.amendment.clone()));
        wanted.extend(self.approved.iter().cloned());
        if self.backs_invitations {
            // Nodes only follow this threshold, so an honest operator was needed to reach it.
            let approved = proposed.filter(|proposal| {
                ledger.members().includes_honest(|it| proposal.backers.contains(&it.seat))
            });
            let amendments = approved.map(|proposal| &proposal.amendment);
            wanted.extend(amendments.filter(|it| is_default_invitation(ledger, it)).cloned());
        }
        if self.backs_growth {
            wanted.extend(growth(ledger));
        }
        // With a second, lower rank, a node would withdraw an amendment and back it again forever.
        let mut seen = BTreeSet::new();
        wanted.retain(|amendment| {
            seen.insert(amendment.id()) && ledger.charter_after(amendment).is_ok()
        });
        wanted
    }

    /// The validator's next `Back`. If it has no room for the most urgent amendment, it withdraws
    /// from a less urgent one, but never from one that only its operator wants.
    pub(super) fn next_backing(&self, ledger: &Ledger, seat: Seat) -> Option<Payload> {
        let proposals = ledger.proposals();
        let mut wanted = self.wanted(ledger).into_iter();
        let first = wanted.find(|amendment| !proposals.is_backed_by(amendment, seat))?;
        let height = ledger.next_height();
        if proposals.backed_by(seat).count() < MAX_BACKINGS {
            return Some(Payload::Back { amendment: Box::new(first), is_backed: true, height });
        }
        let last = wanted.rfind(|amendment| {
            proposals.is_backed_by(amendment, seat) && *amendment != Amendment::removal(seat)
        })?;
        Some(Payload::Back { amendment: Box::new(last), is_backed: false, height })
    }
}

/// A hardware fault can make anybody concede once. A timeout is no evidence: a cheater can
/// challenge members whose trainers are away, and any cut of their grants would raise its share.
/// Any other slashing ends the membership.
fn sanction(ledger: &Ledger, seat: Seat) -> Option<Amendment> {
    let convictions = ledger.convictions();
    match (convictions.suspended_for(seat)?, convictions.slashings(seat)) {
        (Offence::TimedOut, _) => None,
        (Offence::Conceded, 1) => Some(Amendment::reinstatement(seat)),
        _ => Some(Amendment::removal(seat)),
    }
}

fn is_default_invitation(ledger: &Ledger, amendment: &Amendment) -> bool {
    let grant = Grant::TRAINER;
    let was_slashed = |key| ledger.convictions().recent().iter().any(|it| it.member == key);
    let key = amendment.join.keys().next().copied();
    key.is_some_and(|key| !was_slashed(key) && *amendment == ledger.invitation(key, grant))
}

/// The growth to the next size, once enough trainers report that they have the memory for it and
/// could train one batch per step in time. The charter must be old enough to measure that.
fn growth(ledger: &Ledger) -> Option<Amendment> {
    let rules = ledger.rules();
    let charter = ledger.charter();
    let size = charter.model_size.checked_add(1)?;
    let is_able = |member: &Member| {
        let trainer = ledger.trainer(member.seat);
        trainer.largest_size >= size
            && rules.scale_work(trainer.requested_batches.into(), charter.model_size, size) > 0
    };
    // An f that the founders have not chosen can still rise to a third.
    let fraction = if rules.flags.has_explicit_fraction {
        charter.byzantine_fraction
    } else {
        ByzantineFraction::THIRD
    };
    let able = charter.members.shares_where(is_able);
    let last_batches =
        share(rules.growth.last_batches, charter.total_batches, rules.first_charter.total_batches);
    let is_due = ledger.open_round().saturating_sub(charter.first_round) >= rules.growth.rounds
        && ledger.rounds().counted_batches() < last_batches
        && allows_growth(fraction, able, charter.members.total_shares());
    is_due.then(|| Amendment { model_size: Some(size), ..Amendment::default() })
}

/// Whether `able` out of `all` weight is three quarters, and at least 2f + 1/3. Reports cannot be
/// verified, so a quorum must remain without any coalition below a third (I4).
fn allows_growth(fraction: ByzantineFraction, able: u64, all: u64) -> bool {
    let one = u64::from(ByzantineFraction::ONE);
    let third = u64::from(ByzantineFraction::THIRD.0);
    let needed = (2 * u64::from(fraction.0) + third).max(one * 3 / 4);
    able > 0 && able * one >= needed * all
}
