//! The safety properties, which are checked after every block, and the milestones.

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::crypto::Hash;
use neuroshard_protocol::{
    Amendment, AuditState, ByzantineFraction, Charter, Ledger, LedgerEvent, Member, Offence, Party,
    PayReason, Payload, Seat, Seats, SpanPhase,
};

use crate::scope::{FAULTY, HOST, Milestone};
use crate::state::{MOVE_TIME, State};
use crate::steps::Statement;
use crate::volunteers;
use crate::world::{ROUND_PAY, TRUE_SNAPSHOT, TRUE_STATE, World};

/// One block and its effect.
pub struct Transition<'a> {
    pub world: &'a World,
    pub before: &'a Ledger,
    pub block: &'a [Statement],
    pub events: &'a [LedgerEvent],
    pub state: &'a State,
}

type Property = fn(&Transition) -> bool;

const PROPERTIES: [(&str, Property); 16] = [
    ("supply is conserved", supply_is_conserved),
    ("an honest member loses nothing", honest_members_lose_nothing),
    ("only more than two thirds change the configuration", only_amendments_reconfigure),
    ("an accepted round has a quorum with the true state", rounds_have_a_true_quorum),
    ("an agreed snapshot is true", agreed_snapshots_are_true),
    ("an honest draw can be replayed and reported", honest_draws_can_be_reported),
    ("an honest challenge ends only with a slashing", challenged_spans_never_settle),
    ("the restore point before a slashed span is pinned", restore_points_are_pinned),
    ("an author that owes a move starts no span", stalling_authors_start_no_span),
    ("a deposit backs its unsettled spans", deposits_back_unsettled_spans),
    ("a span stays within its charter", spans_stay_within_charters),
    ("a suspended member neither trains nor audits", suspended_members_are_idle),
    ("I8(a): only its host is paid for a volunteer", volunteers::only_hosts_are_paid),
    ("I8(b): a volunteer affects no audit or restore point", volunteers::audits_are_unaffected),
    ("I8(c): a volunteer cannot keep its place from its host", volunteers::hosts_decide_places),
    ("I8(d): a place has one record, and few statements", volunteers::places_are_bounded),
];

impl Transition<'_> {
    /// The name of the first property that it violates.
    pub fn violation(&self) -> Option<&'static str> {
        PROPERTIES.iter().find(|(_, holds)| !holds(self)).map(|(name, _)| *name)
    }

    pub fn note_milestones(&self, reached: &mut BTreeSet<Milestone>) {
        let after = self.after();
        reached.extend(self.events.iter().filter_map(|event| self.milestone(event)));
        let spans = after.spans();
        let is_amended = after.charter().number > self.before.charter().number;
        let is_removed = |seat| after.members().get(seat).is_some_and(Member::is_removed);
        let has_removed_party = spans.iter().any(|(_, span)| {
            span.disputes().any(|(challenger, _)| is_removed(challenger) || is_removed(span.seat))
        });
        let has_queued_moves = self.state.longest_wait() == MOVE_TIME
            && self.world.scope.honest_seats().any(|seat| spans.owed_moves(seat).len() > 1);
        let outlives_history =
            after.restore_points().keys().any(|it| after.rounds().get(*it).is_none());
        let conditions = [
            (Milestone::ReceiptReplaced, after.pending().iter().any(|(_, it)| it.is_replacement)),
            (Milestone::PayQueued, spans.iter().any(|(_, span)| span.queued_pay > 0)),
            (Milestone::AmendedInDispute, is_amended && spans.disputes().next().is_some()),
            (Milestone::RemovedInDispute, has_removed_party),
            (Milestone::MovesQueued, has_queued_moves),
            (
                Milestone::VolunteerExhausted,
                self.state.ghost.volunteer_statements == volunteers::MAX_STATEMENTS,
            ),
            (
                Milestone::PinOutlivesHistory,
                outlives_history && self.state.ghost.slashed_round.is_some(),
            ),
        ];
        reached.extend(conditions.into_iter().filter(|(_, holds)| *holds).map(|(it, _)| it));
    }

    fn milestone(&self, event: &LedgerEvent) -> Option<Milestone> {
        Some(match event {
            LedgerEvent::Convicted(conviction) => match conviction.offence {
                Offence::FalseTraining => Milestone::FalseTraining,
                Offence::FalseUpdate => Milestone::FalseUpdate,
                Offence::DoubleVote => Milestone::DoubleVote,
                Offence::FalseChallenge => Milestone::FalseChallenge,
                Offence::Conceded => Milestone::Conceded,
                Offence::TimedOut => Milestone::TimedOut,
            },
            LedgerEvent::Amended { .. } => Milestone::Amended,
            LedgerEvent::Reinstated { .. } => Milestone::Reinstated,
            LedgerEvent::MemberRemoved { .. } => Milestone::Removed,
            LedgerEvent::KeyReplaced { .. } => Milestone::KeyReplaced,
            LedgerEvent::RolledBack { .. } => Milestone::RolledBack,
            LedgerEvent::MemberLeft { .. } => Milestone::RecordDeleted,
            LedgerEvent::OuterStateDiffers { .. } => Milestone::OtherStateRejected,
            LedgerEvent::SpanSettled { .. } => Milestone::SpanSettled,
            LedgerEvent::DrawExpired { .. } => Milestone::DrawExpired,
            LedgerEvent::Paid { reason: PayReason::Audit { .. }, .. } => Milestone::AuditPaid,
            LedgerEvent::HostPaid { volunteer, round, .. } => {
                match self.after().rounds().closed(*round)?.update_for(volunteer, *round) {
                    Some(_) => Milestone::HostPaid,
                    None => Milestone::LateVolunteerUpdate,
                }
            }
            LedgerEvent::MemberJoined { .. } => self
                .before
                .members()
                .hosted_by(HOST)
                .next()
                .map(|_| Milestone::VolunteerDisplaced)?,
            LedgerEvent::Released { member, .. } => {
                let seat = self.after().members().by_key(member)?.seat;
                self.after().spans().by_author(seat).next().map(|_| Milestone::ExcessReleased)?
            }
            _ => return None,
        })
    }

    pub fn after(&self) -> &Ledger {
        &self.state.ledger
    }

    /// The members that have made a statement in this block that satisfies `matches`.
    fn signers(&self, matches: impl Fn(&Payload) -> bool) -> Seats {
        self.block.iter().filter(|(_, payload)| matches(payload)).map(|(seat, _)| *seat).collect()
    }

    fn is_slashed(&self, seat: Seat) -> bool {
        self.events.iter().any(|it| matches!(it, LedgerEvent::Convicted(it) if it.seat == seat))
    }

    /// The amendment with this ID and those who have signed for it, before or in this block.
    fn backers(&self, id: Hash) -> Option<(&Amendment, Seats)> {
        let open = self.before.proposals().iter().find(|it| it.amendment.id() == id);
        let mut found = open.map(|proposal| &proposal.amendment);
        let mut backers = open.map(|proposal| proposal.backers.clone()).unwrap_or_default();
        for (seat, payload) in self.block {
            if let Payload::Back { amendment, is_backed: true, .. } = payload
                && amendment.id() == id
            {
                found = Some(amendment);
                backers.insert(*seat);
            }
        }
        Some((found?, backers))
    }
}

fn votes(charter: &Charter) -> BTreeMap<Seat, u32> {
    charter.members.iter().map(|member| (member.seat, member.grant.votes)).collect()
}

fn exceeds_two_thirds(seats: &Seats, votes: &BTreeMap<Seat, u32>) -> bool {
    3 * seats.iter().filter_map(|seat| votes.get(seat)).sum::<u32>()
        > 2 * votes.values().sum::<u32>()
}

fn supply_is_conserved(step: &Transition) -> bool {
    let after = step.after();
    let supply = after.supply();
    let liquid: u64 = after.accounts().iter().map(|(_, account)| account.balance).sum();
    let pay = step.events.iter().map(|event| match event {
        LedgerEvent::Paid { reason: PayReason::Reward { .. }, .. } => 0,
        LedgerEvent::Paid { amount, .. } | LedgerEvent::HostPaid { amount, .. } => *amount,
        _ => 0,
    });
    supply.liquid == liquid
        && supply.minted == liquid + supply.deposited + supply.burnt
        && supply.minted == step.before.supply().minted + pay.sum::<u64>()
}

/// It is not slashed, and keeps its grant unless it has asked to leave. Nothing else burns funds.
fn honest_members_lose_nothing(step: &Transition) -> bool {
    let scope = &step.world.scope;
    let after = step.after();
    let keeps_seat = |seat| {
        let founder = step.world.rules.first_charter.members.get(seat).unwrap();
        after.members().get(seat).is_some_and(|member| member.grant == founder.grant)
            || scope.approved.contains(&Amendment::removal(seat))
    };
    let forfeit = |event: &LedgerEvent| match event {
        LedgerEvent::Convicted(conviction) => conviction.forfeited,
        _ => 0,
    };
    let forfeited: u64 = step.events.iter().map(forfeit).sum();
    scope.honest_seats().all(|seat| !step.is_slashed(seat) && keeps_seat(seat))
        && after.supply().burnt <= step.before.supply().burnt + forfeited
}

fn only_amendments_reconfigure(step: &Transition) -> bool {
    let before = step.before.charter();
    let after = step.after().charter();
    let mut votes = votes(before);
    let mut accepted = 0;
    for event in step.events {
        let LedgerEvent::Amended { id, .. } = event else { continue };
        let Some((amendment, backers)) = step.backers(*id) else { return false };
        if !exceeds_two_thirds(&backers, &votes) {
            return false;
        }
        votes.extend(amendment.members.iter().filter_map(|(seat, it)| Some((*seat, it.votes?))));
        votes.retain(|seat, _| !amendment.remove.contains(seat));
        accepted += 1;
    }
    let has_signed_backings = step.after().proposals().iter().all(|proposal| {
        step.before.proposals().iter().any(|old| old == proposal)
            || step
                .backers(proposal.amendment.id())
                .is_some_and(|it| proposal.backers.is_subset(&it.1))
    });
    // Deleting the record of a removed member changes no grant, and volunteers come and go.
    let active = |charter: &Charter| {
        Vec::from_iter(charter.members.invited().copied().filter(|it| !it.is_removed()))
    };
    let is_unchanged = || {
        before == after
            || (active(before) == active(after)
                && *before == Charter { members: before.members.clone(), ..after.clone() })
    };
    let keeps_suspension = !step.before.convictions().is_suspended(FAULTY)
        || step.after().convictions().is_suspended(FAULTY)
        || after.members.get(FAULTY).is_none();
    has_signed_backings
        && after.number == before.number + accepted
        && (accepted > 0 || (is_unchanged() && keeps_suspension))
}

/// With f = 0 any update is a quorum, so the state need not be the true one.
fn rounds_have_a_true_quorum(step: &Transition) -> bool {
    let after = step.after();
    let charter = after.charter();
    let is_amended = charter.number > step.before.charter().number;
    (step.before.open_round()..after.open_round()).all(|round| {
        let updates = after.rounds().closed(round).map_or(&[][..], |closed| &closed.updates);
        let Some(first) = updates.first() else { return is_amended };
        let is_available = |author| {
            let mut holders = step.signers(|payload| matches!(payload, Payload::Held { .. }));
            if let Some(update) = step.before.pending().get(author) {
                holders.extend(votes(charter).into_keys().filter(|seat| update.is_held_by(*seat)));
            }
            exceeds_two_thirds(&holders, &votes(charter))
        };
        let state = first.receipt.outer_state;
        let invited = updates.iter().filter(|update| update.place.is_none());
        let is_quorum = 3 * invited.count() as u64 > 2 * charter.members.total_shares();
        updates.iter().all(|it| it.receipt.outer_state == state && is_available(it.seat))
            && (charter.byzantine_fraction == ByzantineFraction::ZERO
                || (is_quorum && state == TRUE_STATE))
    })
}

fn agreed_snapshots_are_true(step: &Transition) -> bool {
    step.after().rounds().iter().filter_map(|(_, it)| it.snapshot).all(|it| it == TRUE_SNAPSHOT)
}

/// The history of every open draw is kept, and the ledger accepts an honest auditor's finding.
fn honest_draws_can_be_reported(step: &Transition) -> bool {
    let after = step.after();
    after.spans().iter().all(|(id, span)| {
        span.open_draws().all(|auditor| {
            let Some(member) = after.members().get(auditor) else { return false };
            let mut history = after.rounds().replay_range(id.first, span.end);
            let is_reportable = || {
                let finding = step.world.replay(after, id, span.end);
                after.examine(&member.key, &step.world.testimony(member.key, *id, finding)).is_ok()
            };
            history.all(|round| after.rounds().get(round).is_some())
                && (auditor == FAULTY || !span.is_replayed_by(auditor) || is_reportable())
        })
    })
}

/// Also, an honest draw ends only with its finding, its expiry or the author's slashing.
fn challenged_spans_never_settle(step: &Transition) -> bool {
    step.before.spans().iter().all(|(id, span)| {
        let now = step.after().spans().get(id);
        let is_settled = step.events.contains(&LedgerEvent::SpanSettled { span: *id });
        span.open_draws().filter(|auditor| *auditor != FAULTY).all(|auditor| {
            let is_open =
                now.and_then(|it| it.audits.get(&auditor)).is_some_and(AuditState::is_open);
            let key = step.before.members().get(auditor).unwrap().key;
            let ends = [
                LedgerEvent::SpanAttested { span: *id, auditor: key },
                LedgerEvent::DrawExpired { span: *id, auditor: key },
            ];
            is_open
                || (step.is_slashed(span.seat) && !is_settled)
                || (span.is_replayed_by(auditor) && ends.iter().any(|it| step.events.contains(it)))
        })
    })
}

fn restore_points_are_pinned(step: &Transition) -> bool {
    let points = step.after().restore_points();
    step.state.ghost.slashed_round.is_none_or(|round| points.range(..=round).next().is_some())
}

/// A span starts with its first receipt. One that precedes the challenge still counts.
fn stalling_authors_start_no_span(step: &Transition) -> bool {
    step.events.iter().all(|event| {
        let LedgerEvent::ReceiptAdded { round, member } = event else { return true };
        let seat = step.before.members().by_key(member).unwrap().seat;
        let mut games = step.before.spans().by_author(seat).flat_map(|(_, span)| span.disputes());
        let owes_move = games.any(|(_, game)| game.mover() == Party::Author);
        let moved = step.signers(|payload| matches!(payload, Payload::Move(_)));
        let continued =
            step.signers(|it| matches!(it, Payload::Receipt(it) if it.span_start < *round));
        !owes_move || moved.contains(&seat) || continued.contains(&seat)
    })
}

/// It has their pay and that of later spans. It shrinks only by a slashing, or down to that sum
/// plus the reserve of 2/p spans.
fn deposits_back_unsettled_spans(step: &Transition) -> bool {
    let after = step.after();
    let reserve = 2 * ROUND_PAY * step.world.scope.span_rounds;
    Seats::from_iter(after.spans().iter().map(|(_, span)| span.seat)).into_iter().all(|seat| {
        let pay = step.state.ghost.unsettled_pay.range((seat, 0)..=(seat, u64::MAX));
        let unsettled: u64 = pay.map(|(_, amount)| amount).sum();
        let balance = |ledger: &Ledger| ledger.deposit(seat).map_or(0, |deposit| deposit.balance);
        balance(after) >= unsettled.max(balance(step.before).min(unsettled + reserve))
    })
}

fn spans_stay_within_charters(step: &Transition) -> bool {
    let charter = step.after().charter();
    step.after().spans().iter().all(|(id, span)| {
        let is_within = match span.charter == charter.number {
            true => id.first >= charter.first_round,
            false => span.end <= charter.first_round && span.phase != SpanPhase::Running,
        };
        is_within && span.end - id.first <= step.world.scope.span_rounds
    })
}

fn suspended_members_are_idle(step: &Transition) -> bool {
    let after = step.after();
    let is_busy = after.pending().get(FAULTY).is_some() || after.spans().involves(FAULTY);
    !(after.convictions().is_suspended(FAULTY) && is_busy)
}
