//! Volunteers: their places, weight and pay, and the local policy of their hosts.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_protocol::participant::{Inventory, Orders, Participant, Policy, StoredUpdate};
use neuroshard_protocol::{
    Amendment, BATCH_WEIGHT, ByzantineFraction, Grant, LedgerEvent, MAX_ADMISSIONS, MAX_CHALLENGES,
    Offence, Payload, PlaceApplication, PlaceId, RefusalReason, Rules, Seat, SpanId, Window,
};

use super::late::assert_too_late;
use super::{amendment, steps};
use crate::federation::{ALL, Federation, Statement, grant, hash, key, rules_with, with_charter};

const FIVE: [usize; 5] = [0, 1, 2, 3, 4];

/// Four founders, of which the first two have two places each.
fn hosting() -> Rules {
    let grants = [2, 2, 0, 0].map(|places| Grant { places, ..grant(1, 1) });
    with_charter(rules_with(&grants), |charter| charter.audit_percent = 100)
}

/// Round 1, with member 4 on the first place of member 0. Member 1 wins the lot for its first span.
pub fn seated() -> Federation {
    let mut f = Federation::with_draws(&hosting(), &[(1, 4, 1)]);
    f.block([f.host(0, &[(0, 4)], &[])]);
    f.round(&ALL);
    f
}

/// Member 1 has drawn the volunteer's first span, in which that has computed `variant`.
fn drawn(variant: u8) -> (Federation, SpanId) {
    let mut f = seated();
    f.variants[4] = variant;
    f.train_to(3, &FIVE);
    let span = f.span(4, 1);
    f.block([f.draw(1, span)]);
    (f, span)
}

impl Federation {
    fn application(&self, applicant: usize, host: usize) -> PlaceApplication {
        PlaceApplication::new(&self.keys[applicant], self.ledger.rules().federation, self.id(host))
    }

    /// Admits each `(place, applicant)`, and dismisses members.
    pub(super) fn host(&self, host: usize, admit: &[(u16, usize)], dismiss: &[usize]) -> Statement {
        let admit = admit.iter().map(|&(index, m)| (index, self.application(m, host))).collect();
        let dismiss = dismiss.iter().map(|member| self.seat(*member)).collect();
        (host, Payload::Host { round: self.open(), admit, dismiss })
    }

    fn leave(&self, member: usize) -> Statement {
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

    /// Its `Host` statement, if rounds take a second each.
    fn places(&mut self, f: &Federation) -> Option<Payload> {
        self.step(f, f.open()).statements.into_iter().find(|it| matches!(it, Payload::Host { .. }))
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
    for (host, index) in [(0, 0), (0, 2), (2, 0)] {
        assert_eq!(f.examine(&f.host(host, &[(index, 5)], &[])), Err(RefusalReason::Places));
    }
    for refused in [f.host(1, &[], &[4]), f.host(0, &[], &[3]), f.host(0, &[(0, 5)], &[4])] {
        assert_eq!(f.examine(&refused), Err(RefusalReason::Places));
    }
    assert_eq!(f.examine(&f.host(4, &[(0, 5)], &[])), Err(RefusalReason::NoVotes));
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
        let host = Payload::Host { round: 0, admit: [(0, application)].into(), dismiss: [].into() };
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
    for refused in [f.late(4), f.back(4, &steps(3))] {
        assert_eq!(f.examine(&refused), Err(RefusalReason::NoVotes));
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
fn volunteers_share_a_capped_weight_that_aggregation_tolerates_by_default() {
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
        assert_eq!(f.total(4), 1000, "the cap does not lower the pay");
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
fn an_amendment_that_withdraws_a_place_removes_its_volunteer_with_pay() {
    let mut f = seated();
    f.round(&FIVE);
    f.amend(&f.change(0, |it| it.places = Some(1)));
    let withdrawal = f.change(0, |it| it.places = Some(0));
    for amendment in [withdrawal, Amendment::removal(Seat(0)), Amendment::removal(Seat(4))] {
        let mut f = f.clone();
        assert!(f.amend(&amendment).contains(&LedgerEvent::MemberRemoved { member: f.id(4) }));
        f.pass(Window::Draw);
        assert_eq!((f.is_member(4), f.balance(4)), (false, 1000));
    }
}

#[test]
fn a_dismissed_volunteer_counts_once_more_and_holds_its_place_until_it_is_paid() {
    let mut f = seated();
    f.block([f.host(0, &[], &[4])]);
    f.round(&FIVE);
    assert_eq!(f.examine(&f.receipt(4)), Err(RefusalReason::Batches { batches: 1, max: 0 }));
    assert_eq!(f.examine(&f.host(0, &[(0, 5)], &[])), Err(RefusalReason::Places));
    f.pass(Window::Draw);
    assert_eq!((f.is_member(4), f.balance(4)), (false, 1000));
    f.block([f.host(0, &[(0, 5)], &[])]);
}

#[test]
fn a_volunteer_leaves_without_a_close_and_is_paid_only_after_its_audit() {
    for variant in [0, 1] {
        let (mut f, span) = drawn(variant);
        f.block([f.receipt(4), f.leave(4)]);
        f.pass(Window::Draw);
        assert!(f.member(4).is_removed() && f.ledger.pending().get(Seat(4)).is_none());
        assert_eq!(f.balance(4), 0);
        match variant {
            0 => f.block([f.testimony(1, span, 0)]),
            _ => f.prove_fraud(1, span),
        };
        assert_eq!((f.is_member(4), f.balance(4)), (false, if variant == 0 { 2000 } else { 0 }));
        assert_eq!((f.open(), f.ledger.charter().number), (3, 0));
    }
}

/// On the data of another place, its true update would be fraud.
#[test]
fn a_host_cannot_frame_a_former_volunteer_by_seating_it_again() {
    let mut f = seated();
    let old = [f.announce(4, true), f.receipt(4), f.leave(4)];
    f.block(old.clone());
    f.block([f.host(0, &[(1, 4)], &[])]);
    f.round(&ALL);
    for replayed in &old {
        assert_too_late(&f, replayed);
    }
    let late = f.receipt(4);
    f.round(&ALL);
    f.block([late]);
}

#[test]
fn a_host_seats_the_first_in_line_that_are_not_members() {
    let f = seated();
    let mut node = Node::new(0);
    assert_eq!(node.places(&f), None);
    node.inventory.policy.applicants = [4, 6, 5].map(|m| f.application(m, 0)).into();
    assert_eq!(node.places(&f), Some(f.host(0, &[(1, 6)], &[]).1));
    node.inventory.policy.applicants.reverse();
    assert_eq!(node.places(&f), None, "a statement is on its way");
}

#[test]
fn a_host_dismisses_a_challenged_volunteer_which_can_still_win() {
    let (mut f, span) = drawn(0);
    let mut node = Node::new(0);
    assert_eq!(node.places(&f), None);
    let id = f.challenge(1, span, 1);
    assert_eq!(node.places(&f), Some(f.host(0, &[], &[4]).1));
    f.block([f.host(0, &[], &[4])]);
    f.round(&ALL);
    f.play_out(&id);
    f.pass(Window::Draw);
    assert_eq!(f.convictions(), [(1, Offence::FalseChallenge)]);
    assert!(f.balance(4) > 2000);
}

#[test]
fn a_slashing_bars_the_key_and_closes_its_place_for_thirty_spans() {
    let (mut f, span) = drawn(1);
    let id = f.challenge(1, span, 0);
    f.concede(4, &id);
    assert!(!f.is_member(4) && Policy::default().wanted(&f.ledger).is_empty());
    let mut node = Node::new(0);
    node.inventory.policy.applicants = [4, 5, 6].map(|m| f.application(m, 0)).into();
    f.run_to(3 + 59);
    assert_eq!(f.examine(&f.host(0, &[(0, 5)], &[])), Err(RefusalReason::Places));
    assert_eq!(node.places(&f), Some(f.host(0, &[(1, 5)], &[]).1));
    f.run_to(3 + 60);
    assert_eq!(node.places(&f), Some(f.host(0, &[(0, 5), (1, 6)], &[]).1));
}

/// The round in which the host dismisses a volunteer that `trains` in some rounds from 1 on.
fn dismissal(download_rounds: u64, trains: fn(u64) -> bool) -> Option<u64> {
    let mut f = seated();
    let mut node = Node::new(0);
    node.inventory.policy.download_time = Duration::from_secs(download_rounds);
    for round in 1..40 {
        if let Some(statement) = node.places(&f) {
            assert_eq!(statement, f.host(0, &[], &[4]).1);
            return Some(round);
        }
        f.round(if trains(round) { &FIVE } else { &ALL });
        f.pass(Window::Draw);
    }
    None
}

#[test]
fn a_host_dismisses_at_twelve_misses_of_sixteen_after_the_download() {
    assert_eq!(dismissal(0, |_| false), Some(13));
    assert_eq!(dismissal(10, |_| false), Some(22));
    assert_eq!(dismissal(100, |round| round == 2), Some(15));
    assert_eq!(dismissal(0, |round| round % 4 == 1), Some(17));
    assert_eq!(dismissal(0, |round| round % 16 < 5), None);
}

#[test]
fn a_round_waits_a_quarter_of_its_time_for_a_volunteer() {
    let mut f = seated();
    let mut node = Node::new(0);
    f.block([f.announce(4, true)]);
    node.step(&f, 0);
    f.each(&ALL, Federation::receipt);
    f.each(&ALL, Federation::held);
    let late = f.late(0).1;
    assert_eq!((100..999).find(|now| node.step(&f, *now).statements.contains(&late)), Some(125));
}

#[test]
fn a_statement_with_too_many_applications_is_invalid_even_if_it_is_early() {
    let f = seated();
    let admit = (0..=MAX_ADMISSIONS as u16).map(|index| (index, f.application(5, 0))).collect();
    let early = Payload::Host { round: f.open() + 1, admit, dismiss: [].into() };
    assert_eq!(f.examine(&(0, early)), Err(RefusalReason::Places));
}

#[test]
fn volunteers_leave_an_auditor_room_to_draw_and_challenge_an_invited_member() {
    let draws = [(1, 4, 1), (1, 5, 1), (1, 6, 1), (1, 7, 1), (1, 0, 0)];
    let mut f = Federation::with_draws(&hosting(), &draws);
    f.variants.fill(1);
    f.block([f.host(0, &[(0, 4), (1, 5)], &[]), f.host(1, &[(0, 6), (1, 7)], &[])]);
    f.round(&ALL);
    f.train_to(3, &Vec::from_iter(0..8));
    let last = 3 + MAX_CHALLENGES;
    for volunteer in 4..last {
        f.block([f.draw(1, f.span(volunteer, 1))]);
        assert_eq!(f.examine(&f.draw(1, f.span(last, 1))), Err(RefusalReason::NoRoomForDraw));
        f.challenge(1, f.span(volunteer, 1), 0);
    }
    f.block([f.draw(1, f.span(last, 1)), f.draw(1, f.span(0, 0))]);
    assert_eq!(f.examine(&f.testimony(1, f.span(last, 1), 0)), Err(RefusalReason::TooManyDisputes));
    f.challenge(1, f.span(0, 0), 0);
    assert_eq!(f.examine(&f.receipt(last)), Err(RefusalReason::TooManyDisputes));
}

#[test]
fn the_reported_tolerance_assumes_that_every_volunteer_is_byzantine() {
    let tolerated = |rules: Rules| rules.first_charter.tolerance().training.byzantine;
    assert_eq!(tolerated(rules_with(&[grant(1, 1); 4])), 1);
    assert_eq!(tolerated(hosting()), 0);
    assert_eq!(tolerated(with_charter(hosting(), |it| it.volunteer_percent = 10)), 1);
}

#[test]
fn volunteers_start_no_span_while_stalled_disputes_keep_them_from_being_challenged() {
    let rules = rules_with(&[Grant { places: 4, ..grant(1, 1) }]);
    let mut f = Federation::new(&with_charter(rules, |charter| {
        charter.audit_percent = 100;
        charter.byzantine_fraction = ByzantineFraction::THIRD;
    }));
    f.variants[1..].fill(1);
    f.block([f.host(0, &[(0, 1), (1, 2), (2, 3), (3, 4)], &[])]);
    f.round(&[0]);
    f.train_to(3, &FIVE);
    let disputes = [1, 2, 3].map(|staller| {
        assert_eq!(f.examine(&f.receipt(4)), Ok(()));
        f.block([f.draw(0, f.span(staller, 1))]);
        f.challenge(0, f.span(staller, 1), 0)
    });
    assert_eq!(f.examine(&f.receipt(4)), Err(RefusalReason::TooManyDisputes));
    let mut host = Node::new(0);
    for _ in 0..16 {
        // It dismisses only the stallers.
        let statement = host.places(&f);
        f.offer(statement.map(|payload| (0, payload)));
        f.round(&[0]);
    }
    f.concede(1, &disputes[0]);
    f.round(&[0, 4]);
}

#[test]
fn an_invited_members_span_preempts_a_volunteers_if_the_auditor_is_short_of_time() {
    let mut f = Federation::with_draws(&hosting(), &[(1, 4, 1), (1, 0, 2)]);
    f.block([f.host(0, &[(0, 4)], &[])]);
    f.round(&ALL);
    f.round(&FIVE);
    f.pass(Window::Draw);
    let spans = [f.span(4, 1), f.span(0, 2)];
    // It has time for two spans of four batches, but not for one of its own in between.
    let mut node = Node::new(1);
    node.inventory.batch_time = Some(Duration::from_secs(f.ledger.rules().audit_window_s) / 16);
    for (span, trainers) in spans.into_iter().zip([&[0, 1, 2, 3, 4][..], &[0, 1, 2]]) {
        f.round(trainers);
        assert!(node.step(&f, 0).statements.contains(&f.draw(1, span).1), "{span:?}");
        f.block([f.draw(1, span)]);
        let keys = node.step(&f, 0).fetch_updates;
        node.inventory.updates.extend(keys.into_iter().map(|key| (key, StoredUpdate::Valid)));
        assert_eq!(Vec::from_iter(node.step(&f, 0).audits.iter().map(|it| it.span)), [span]);
    }
}
