//! Volunteers: their places, statements and weight, and the pay of their hosts.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_protocol::participant::{Inventory, Orders, Participant, StoredUpdate};
use neuroshard_protocol::{
    Amendment, Amount, BATCH_WEIGHT, ByzantineFraction, CodeKind, Grant, LedgerEvent,
    MAX_ADMISSIONS, Payload, PlaceApplication, PlaceId, RefusalReason, Rules, RulesError, Seat,
    VolunteerTotals, Window,
};

use super::late::assert_too_late;
use super::{amendment, growing, growth, rollback, source, steps};
use crate::federation::{ALL, Federation, Statement, grant, hash, key, rules_with, with_charter};

pub(super) const FIVE: [usize; 5] = [0, 1, 2, 3, 4];

/// Four founders, of which the first two have two places each.
pub(super) fn hosting() -> Rules {
    let grants = [2, 2, 0, 0].map(|places| Grant { places, ..grant(1, 1) });
    with_charter(rules_with(&grants), |charter| charter.audit_percent = 100)
}

/// Round 1, with member 4 on the first place of member 0.
pub fn seated() -> Federation {
    seated_under(&hosting())
}

pub(super) fn seated_under(rules: &Rules) -> Federation {
    let mut f = Federation::new(rules);
    f.block([f.host(0, &[(0, 4)], &[])]);
    f.round(&ALL);
    f
}

impl Federation {
    fn application(&self, applicant: usize, host: usize) -> PlaceApplication {
        PlaceApplication::new(&self.keys[applicant], self.ledger.rules().federation, self.id(host))
    }

    /// Admits each `(place, applicant)` with a public code, and dismisses members.
    pub(super) fn host(&self, host: usize, admit: &[(u16, usize)], dismiss: &[usize]) -> Statement {
        let admit = admit
            .iter()
            .map(|&(index, m)| (index, (self.application(m, host), CodeKind::Public)))
            .collect();
        let dismiss = dismiss.iter().map(|member| self.seat(*member)).collect();
        (host, Payload::Host { round: self.open(), admit, dismiss })
    }

    pub(super) fn leave(&self, member: usize) -> Statement {
        self.back(member, &Amendment::removal(self.seat(member)))
    }
}

struct Node {
    participant: Participant,
    inventory: Inventory,
}

impl Node {
    fn new(member: usize) -> Self {
        let participant = Participant::new(Arc::new(key(member)));
        Self { participant, inventory: Inventory::default() }
    }

    fn step(&mut self, f: &Federation, seconds: u64) -> Orders {
        self.participant.step(Duration::from_secs(seconds), &f.ledger, &self.inventory)
    }
}

#[test]
fn a_host_seats_an_applicant_at_the_next_close_without_ending_any_span() {
    let mut f = Federation::new(&hosting());
    f.block([f.host(1, &[(1, 4)], &[])]);
    assert!(!f.is_member(4));
    assert!(f.round(&ALL).contains(&LedgerEvent::MemberJoined { seat: Seat(4), member: f.id(4) }));
    assert_eq!(f.member(4).place, Some(PlaceId { host: Seat(1), index: 1 }));
    assert_eq!(f.member(4).grant, Grant::TRAINER);
    assert_eq!((f.ledger.charter().number, f.ledger.members().total_shares()), (0, 4));
    assert!(f.ledger.spans().running(Seat(0)).is_some());
}

#[test]
fn a_host_changes_only_its_own_places() {
    let f = seated();
    for (host, index) in [(0, 2), (2, 0)] {
        assert_eq!(f.examine(&f.host(host, &[(index, 5)], &[])), Err(RefusalReason::Places));
    }
    for refused in [f.host(1, &[], &[4]), f.host(0, &[], &[3])] {
        assert_eq!(f.examine(&refused), Err(RefusalReason::Places));
    }
    assert_eq!(f.examine(&f.host(4, &[(0, 5)], &[])), Err(RefusalReason::Volunteer));
    assert_eq!(f.examine(&f.host(6, &[(0, 5)], &[])), Err(RefusalReason::NotMember));
    assert_eq!(f.examine(&f.host(0, &[], &[])), Err(RefusalReason::Repeated));
}

#[test]
fn a_host_changes_a_place_once_per_round_unless_an_amendment_voids_that() {
    let mut f = seated();
    let first = f.host(0, &[(1, 5)], &[4]);
    f.block([first.clone()]);
    for again in [first.clone(), f.host(0, &[(1, 6)], &[])] {
        assert_eq!(f.examine(&again), Err(RefusalReason::Places));
    }
    assert_eq!(f.examine(&f.host(0, &[], &[4])), Err(RefusalReason::Repeated));
    f.amend(&steps(3));
    assert_too_late(&f, &first);
    f.round(&FIVE);
    assert!(!f.is_member(5) && !f.member(4).is_removed());
}

#[test]
fn an_application_holds_for_one_host_and_federation() {
    let f = Federation::new(&hosting());
    let foreign = PlaceApplication::new(&f.keys[4], hash(9), f.id(0));
    let accepted = [f.application(4, 0), f.application(4, 1), foreign].map(|application| {
        let host = Payload::Host {
            round: 0,
            admit: [(0, (application, CodeKind::Public))].into(),
            dismiss: [].into(),
        };
        f.ledger.check(&f.sign((0, host))).is_ok()
    });
    assert_eq!(accepted, [true, false, false]);
}

#[test]
fn a_key_gets_at_most_one_seat() {
    let mut f = Federation::new(&hosting());
    f.block([f.host(0, &[(0, 4), (1, 4)], &[]), f.host(1, &[(0, 4), (1, 3)], &[])]);
    f.round(&ALL);
    assert_eq!((f.ledger.members().len(), f.member(3).place), (5, None));
}

#[test]
fn a_volunteer_has_no_part_in_votes_the_quorum_the_schedule_or_the_lottery() {
    let mut f = seated();
    let tick = (4, Payload::Tick { window: Window::Draw, ticks: 0 });
    for refused in [f.late(4), f.back(4, &steps(3)), tick, f.held(4), f.snapshot(4, 4)] {
        assert_eq!(f.examine(&refused), Err(RefusalReason::Volunteer));
    }
    f.each(&[0, 1, 4], Federation::receipt);
    f.close();
    assert_eq!(f.open(), 1);
    f.round(&[2]);
    assert_eq!(f.ledger.rounds().counted_batches(), (4 + 3) * 2);
    assert_eq!(f.chance(4, f.span(0, 0)), 0.0);
    assert!((f.chance(1, f.span(0, 0)) - 1.0 / 3.0).abs() < 1e-9);
    f.round(&[0, 1, 2]);
}

#[test]
fn volunteers_alone_close_no_round() {
    let mut f = seated();
    let mut no_trainers = Amendment::default();
    for seat in 0..4 {
        no_trainers.members.entry(Seat(seat)).or_default().shares = Some(0);
    }
    f.amend(&no_trainers);
    f.block([f.receipt(4)]);
    f.close();
    assert_eq!(f.open(), 2);
}

#[test]
fn data_slots_belong_to_places() {
    let slot = |f: &Federation, member| {
        let data = f.ledger.rounds().data_share(f.open(), f.ledger.members(), f.member(member));
        assert_eq!(data.unwrap().slots, 8);
        data.unwrap().slot
    };
    let mut f = seated();
    f.block([f.host(1, &[(1, 5)], &[])]);
    f.round(&ALL);
    assert_eq!([3, 4, 5].map(|member| slot(&f, member)), [3, 4, 7]);
    f.block([f.leave(4)]);
    f.block([f.host(0, &[(0, 6), (1, 7)], &[]), f.host(1, &[(0, 8)], &[])]);
    f.round(&ALL);
    assert_eq!([0, 1, 2, 3, 6, 7, 8, 5].map(|member| slot(&f, member)), [0, 1, 2, 3, 4, 5, 6, 7]);
}

#[test]
fn volunteers_share_a_capped_weight_by_which_their_hosts_are_paid() {
    for (percent, count, divisor) in [(25, 1, 1), (25, 2, 2), (25, 4, 4), (10, 1, 3), (90, 4, 1)] {
        let mut f = Federation::new(&with_charter(hosting(), |it| it.volunteer_percent = percent));
        f.block([f.host(0, &[(0, 4), (1, 5)], &[]), f.host(1, &[(0, 6), (1, 7)], &[])]);
        f.round(&ALL);
        f.round(&Vec::from_iter(1..4 + count));
        let each = BATCH_WEIGHT / divisor;
        let weights = Vec::from_iter(f.weights(1).into_iter().map(|(_, weight)| weight));
        assert_eq!(weights, [vec![BATCH_WEIGHT; 3], vec![each; count]].concat());
        let volunteers = each * count as u64;
        let tolerated = f.ledger.rounds().closed(1).unwrap().byzantine_weight;
        assert_eq!(tolerated, (4 * BATCH_WEIGHT + volunteers) / 3);
        assert_eq!(volunteers <= tolerated, percent <= 25);
        let pay = 1000 / divisor;
        let hosted = [count.min(2), count.saturating_sub(2)];
        assert_eq!([0, 1].map(|host| f.balance(host)), hosted.map(|it| it as u64 * pay));
        let update = f.ledger.rounds().closed(1).unwrap().update_from(&f.id(4)).unwrap();
        assert_eq!((update.pay, update.code), (Amount(pay), Some(CodeKind::Public)));
    }
}

#[test]
fn amendments_keep_the_conditions_for_places() {
    let f = seated();
    for (invalid, why) in [
        (f.change(0, |it| it.votes = Some(0)), "only a member with votes"),
        (f.change(2, |it| it.places = Some(5)), "members and places"),
        (f.change(4, |it| it.votes = Some(1)), "are fixed"),
        (f.change(4, |it| it.key = Some(f.id(5))), "are fixed"),
        (amendment(|it| it.byzantine_fraction = Some(ByzantineFraction(999))), "0.3333"),
        (amendment(|it| it.volunteer_percent = Some(9)), "volunteers.percent"),
        (amendment(|it| it.volunteer_percent = Some(91)), "volunteers.percent"),
    ] {
        assert!(f.objection(&invalid).contains(why), "{}", f.objection(&invalid));
    }
    assert!(f.ledger.charter_after(&f.change(2, |it| it.places = Some(4))).is_ok());
}

#[test]
fn an_amendment_that_withdraws_a_place_removes_its_volunteer() {
    let mut f = seated();
    f.round(&FIVE);
    f.amend(&f.change(0, |it| it.places = Some(1)));
    let withdrawal = f.change(0, |it| it.places = Some(0));
    for amendment in [withdrawal, Amendment::removal(Seat(0)), Amendment::removal(Seat(4))] {
        let mut f = f.clone();
        assert!(f.amend(&amendment).contains(&LedgerEvent::MemberRemoved { member: f.id(4) }));
        assert!(!f.is_member(4));
    }
}

#[test]
fn a_dismissed_or_displaced_volunteer_counts_once_more() {
    for successor in [&[][..], &[(0, 5)]] {
        let mut f = seated();
        f.block([f.host(0, successor, if successor.is_empty() { &[4] } else { &[] })]);
        f.round(&FIVE);
        assert_eq!((f.accepted(1).len(), f.is_member(4)), (5, false));
        assert_eq!(f.is_member(5), !successor.is_empty());
        let place = PlaceId { host: Seat(0), index: 0 };
        assert_eq!(is_place_open(&f, place), successor.is_empty());
    }
}

#[test]
fn a_volunteer_leaves_without_a_close_and_leaves_no_record() {
    let mut f = seated();
    f.round(&FIVE);
    f.block([f.receipt(4), f.leave(4)]);
    assert!(!f.is_member(4) && f.ledger.pending().get(Seat(4)).is_none());
    assert_eq!((f.ledger.spans().by_author(Seat(4)).count(), f.proposal_count()), (0, 0));
    assert!(is_place_open(&f, PlaceId { host: Seat(0), index: 0 }));
}

#[test]
fn the_node_key_of_the_host_gets_all_pay_for_a_volunteer() {
    let mut f = seated_under(&Rules { data: Some(source(4, 1)), ..growing(hosting()) });
    f.block([f.set_owner(0, 0, f.id(9))]);
    let paid = LedgerEvent::HostPaid { host: f.id(0), volunteer: f.id(4), round: 1, amount: 1000 };
    assert!(f.round(&FIVE).contains(&paid));
    f.amend(&growth(1));
    f.round(&FIVE);
    f.pass(Window::Draw);
    assert_eq!([0, 4].map(|member| f.balance(member)), [1000 + 2000, 0]);
    assert_eq!(f.ledger.member_funds(Seat(4)), None);
    let no_owner = Err(RulesError::UnknownSeat(Seat(4)).into());
    assert_eq!(f.examine(&f.set_owner(4, 4, f.id(9))), no_owner);
    assert_eq!(f.examine(&f.pay_member(0, 4, 100)), no_owner);

    f.block([f.transfer(0, f.id(4), 100)]);
    f.block([f.transfer(4, f.id(9), 50)]);
    f.amend(&amendment(|it| it.audit_percent = Some(0)));
    let before = f.balance(0);
    f.round(&FIVE);
    assert_eq!((f.balance(0), f.ledger.volunteer_totals().updates), (before, 3));
}

#[test]
fn the_totals_count_by_the_kind_of_code_and_survive_a_rollback_and_a_successor() {
    let inherited = VolunteerTotals { updates: 100, public_updates: 10 };
    let mut f = seated_under(&Rules { volunteer_totals: inherited, ..hosting() });
    let admit = [(0, (f.application(5, 1), CodeKind::Personal))].into();
    f.block([(1, Payload::Host { round: 1, admit, dismiss: [].into() })]);
    f.round(&ALL);
    assert_eq!(f.member(5).code, Some(CodeKind::Personal));
    f.train_to(7, &[0, 1, 2, 3, 4, 5]);
    let expected = VolunteerTotals { updates: 110, public_updates: 15 };
    assert_eq!(f.ledger.volunteer_totals(), expected);
    f.amend(&rollback(4));
    assert_eq!(f.ledger.volunteer_totals(), expected);
}

/// On the data of another place, its true update would be fraud.
#[test]
fn a_host_cannot_frame_a_former_volunteer_by_seating_it_again() {
    let mut f = seated();
    let old = [f.announce(4, true), f.receipt(4), f.leave(4)];
    f.block(old.clone());
    f.block([f.host(0, &[(1, 4)], &[])]);
    f.round(&ALL);
    for replayed in &old[..2] {
        assert_too_late(&f, replayed);
    }
    assert_eq!(f.examine(&old[2]), Err(RefusalReason::Volunteer), "it names the old seat");
    let late = f.receipt(4);
    f.round(&ALL);
    f.block([late]);
}

#[test]
fn a_round_waits_an_eighth_of_its_measured_time_for_a_volunteer() {
    for round_ms in [0, 500_000] {
        let mut f = seated_under(&Rules { round_ms, ..hosting() });
        let mut node = Node::new(0);
        f.block([f.announce(4, true)]);
        node.step(&f, 0);
        f.each(&ALL, Federation::receipt);
        f.each(&ALL, Federation::held);
        let late = f.late(0).1;
        let stated_at = (80..999).find(|now| node.step(&f, *now).statements.contains(&late));
        assert_eq!(stated_at, Some(90));
    }
}

#[test]
fn a_validator_states_a_volunteers_update_with_an_invited_members_or_after_the_quorum() {
    let states_held = |f: &Federation| {
        let mut node = Node::new(3);
        let fetched = node.step(f, 0).fetch_updates;
        node.inventory.updates.extend(fetched.into_iter().map(|key| (key, StoredUpdate::Valid)));
        node.step(f, 0).statements.iter().any(|it| matches!(it, Payload::Held { .. }))
    };
    let mut f = seated();
    f.block([f.receipt(4)]);
    assert!(!states_held(&f));
    f.block([f.receipt(0)]);
    assert!(states_held(&f));

    let mut f = seated();
    f.block([f.announce(4, true)]);
    f.each(&ALL, Federation::receipt);
    f.each(&ALL, Federation::held);
    f.block([f.receipt(4)]);
    assert!(states_held(&f));
}

#[test]
fn a_statement_with_too_many_applications_is_invalid_even_if_it_is_early() {
    let f = seated();
    let admit = (0..=MAX_ADMISSIONS as u16)
        .map(|index| (index, (f.application(5, 0), CodeKind::Public)))
        .collect();
    let early = Payload::Host { round: f.open() + 1, admit, dismiss: [].into() };
    assert_eq!(f.examine(&(0, early)), Err(RefusalReason::Places));
}

#[test]
fn the_reported_tolerance_assumes_that_every_volunteer_is_byzantine() {
    let tolerated = |rules: Rules| rules.first_charter.tolerance().training.byzantine;
    assert_eq!(tolerated(rules_with(&[grant(1, 1); 4])), 1);
    assert_eq!(tolerated(hosting()), 0);
    assert_eq!(tolerated(with_charter(hosting(), |it| it.volunteer_percent = 10)), 1);
}

/// Whether an applicant can be admitted to a place without displacing anybody.
fn is_place_open(f: &Federation, place: PlaceId) -> bool {
    f.ledger.may_admit(place) && f.ledger.members().iter().all(|it| it.place != Some(place))
}
