//! The open round: receipts, availability, the quorum, the outer state, stragglers and spans.

use std::collections::BTreeSet;

use neuroshard_protocol::{
    BATCH_WEIGHT, DataShare, LedgerEvent, MissingPart, Payload, RefusalReason, Rules, Seat,
    SpanPhase, UpdateReceipt, UpdateScale, Window,
};

use super::{SIX, steps, with_f};
use crate::federation::{
    ALL, Federation, Statement, grant, hash, rules, rules_with, state, with_charter,
};

fn missing(f: &Federation) -> Vec<(u32, MissingPart)> {
    f.ledger.missing().iter().map(|(member, part)| (member.seat.0, *part)).collect()
}

/// A receipt that starts from a wrong outer state.
fn diverged(f: &Federation, member: usize) -> Statement {
    f.receipt_with(member, |receipt| receipt.outer_state = hash(1))
}

#[test]
fn a_round_closes_when_more_than_two_thirds_hold_every_expected_update() {
    let mut f = Federation::new(&rules(4));
    f.each(&ALL, Federation::receipt);
    assert_eq!(f.examine(&f.receipt(0)), Err(RefusalReason::Repeated));
    f.each(&[0, 1], Federation::held);
    assert_eq!(missing(&f), [0, 1, 2, 3].map(|seat| (seat, MissingPart::Bytes)));
    assert_eq!(f.examine(&f.held(0)), Err(RefusalReason::Repeated));
    let late = f.late(3);
    assert!(f.block([f.held(2)]).contains(&LedgerEvent::RoundClosed { round: 0 }));
    assert_eq!(f.weights(0), [0, 1, 2, 3].map(|seat| (seat, BATCH_WEIGHT)));
    assert_eq!(f.ledger.rounds().closed(0).unwrap().byzantine_weight, 4 * BATCH_WEIGHT / 3);
    assert!(matches!(f.examine(&late), Err(RefusalReason::TooLate { .. })));
    assert!(f.ledger.rounds().closed(0).unwrap().updates.is_sorted_by_key(|it| it.member));
    let (_, update) = f.ledger.rounds().counted(&f.id(0), 0).unwrap();
    assert_eq!(f.ledger.rounds().data_share(0, f.ledger.members(), f.member(0)), Some(update.data));
}

#[test]
fn a_quorum_is_more_than_twice_f_of_all_weight() {
    // f in 3000ths, and the fewest of six equal members that close a round.
    for (fraction, least) in [(0, 1), (249, 1), (250, 2), (500, 3), (999, 4), (1000, 5)] {
        let mut f = Federation::new(&with_f(fraction, rules(6)));
        for member in 0..least {
            assert_eq!(f.open(), 0, "f = {fraction}");
            f.block([f.receipt(member)]);
            f.close();
        }
        assert_eq!(f.open(), 1, "f = {fraction}");
    }
}

#[test]
fn waiting_consumes_nothing_and_never_lowers_the_quorum() {
    let mut f = Federation::new(&rules(4));
    f.equivocate(3);
    f.block([f.receipt(0), f.receipt(1), f.announce(2, false)]);
    f.close();
    let before = (f.ledger.rounds().clone(), f.ledger.pending().clone());
    for window in Window::ALL {
        f.tick(window, 50);
    }
    assert_eq!((f.ledger.rounds(), f.ledger.pending()), (&before.0, &before.1));
    f.round(&[2]);
    assert_eq!(f.accepted(0), [0, 1, 2]);
}

#[test]
fn a_straggler_costs_one_wait_and_then_exponentially_fewer() {
    let mut f = Federation::new(&rules(4));
    f.each(&[0, 1, 2], Federation::receipt);
    f.each(&ALL, Federation::held);
    f.each(&[0, 1], Federation::late);
    assert_eq!((f.open(), missing(&f)), (0, vec![(3, MissingPart::Receipt)]));
    assert_eq!(f.examine(&f.late(0)), Err(RefusalReason::Repeated));
    f.block([f.late(2)]);
    assert_eq!((f.open(), missing(&f).len()), (1, 3));
    // It keeps announcing itself, and never delivers.
    let mut awaited = Vec::new();
    while f.open() < 200 {
        f.offer([f.announce(3, true)]);
        if missing(&f).len() == 4 {
            awaited.push(f.open());
        }
        f.round(&[0, 1, 2]);
        f.tick(Window::Draw, 1);
    }
    assert_eq!(awaited, [1, 3, 7, 15, 31, 63, 127, 191]);
    f.round(&ALL);
    assert_eq!(missing(&f).len(), 4);
}

#[test]
fn delivered_rounds_shorten_a_stragglers_backoff_again() {
    let mut f = Federation::new(&rules(4));
    for _ in 0..3 {
        f.round(&[0, 1, 2]);
        f.block([f.announce(3, true)]);
        assert_eq!(missing(&f).len(), 4);
        f.round(&ALL);
    }
}

#[test]
fn malformed_receipts_are_refused() {
    use RefusalReason::{Batches, ResultForm, SpanStart, TooEarly, UpdateSize};
    let f = Federation::new(&rules(4));
    type Change = fn(&mut UpdateReceipt);
    let cases: [(Change, _); 9] = [
        (|r| r.round = 1, TooEarly { what: "round", number: 1, now: 0 }),
        (|r| r.batches = 0, Batches { batches: 0, max: 1 }),
        (|r| r.batches = 2, Batches { batches: 2, max: 1 }),
        (|r| r.result.update.size_bytes = 0, UpdateSize { bytes: 0, max: 1000 }),
        (|r| r.result.update.size_bytes = 1001, UpdateSize { bytes: 1001, max: 1000 }),
        (|r| r.result.losses.push(0), ResultForm),
        (|r| r.result.execution_key = None, ResultForm),
        (|r| r.result.epsilon_millionths = Some(1), ResultForm),
        (|r| r.span_start = 1, SpanStart { start: 1 }),
    ];
    for (change, reason) in cases {
        assert_eq!(f.examine(&f.receipt_with(0, change)), Err(reason));
    }
    assert_eq!(f.examine(&f.receipt_with(0, |r| r.result.update.size_bytes = 1000)), Ok(()));
    assert_eq!(f.examine(&f.receipt(5)), Err(RefusalReason::NotMember));
}

#[test]
fn malformed_held_statements_are_refused() {
    use RefusalReason::{ReceiptList, Repeated, UnknownReceipt};
    let mut f = Federation::new(&rules(4));
    f.each(&[0, 1], Federation::receipt);
    let Payload::Held { receipts, .. } = f.held(0).1 else { unreachable!() };
    let [low, high] = receipts[..] else { unreachable!() };
    for (receipts, scaled, reason) in [
        (vec![high, low], vec![], ReceiptList),
        (vec![low, low], vec![], ReceiptList),
        (vec![low, high], vec![high, low], ReceiptList),
        (vec![low], vec![high], ReceiptList),
        ((1..=13).map(hash).collect::<BTreeSet<_>>().into_iter().collect(), vec![], ReceiptList),
        (vec![hash(1)], vec![], UnknownReceipt),
        (vec![], vec![], Repeated),
    ] {
        let scales = scaled.into_iter().map(|id| (id, UpdateScale(0))).collect();
        assert_eq!(f.examine(&(0, Payload::Held { round: 0, receipts, scales })), Err(reason));
    }
}

#[test]
fn the_scale_of_an_update_is_the_highest_that_more_than_a_third_of_the_votes_reach() {
    for (fraction, expected) in [(1000, UpdateScale(20)), (0, UpdateScale::FULL)] {
        let grants = [2, 1, 3, 1].map(|votes| grant(votes, 1));
        let mut f = Federation::new(&with_f(fraction, rules_with(&grants)));
        f.each(&ALL, Federation::receipt);
        let id = f.ledger.pending().get(Seat(0)).unwrap().id;
        let vote = |member, scale| {
            let scales = vec![(id, UpdateScale(scale))];
            (member, Payload::Held { round: 0, receipts: vec![id], scales })
        };
        f.block([vote(0, 200), vote(1, 20), vote(2, 10), vote(3, 0)]);
        // A first vote is final: these name the update again, with the full scale.
        f.close();
        let closed = f.ledger.rounds().closed(0).unwrap();
        let scales = [0, 1].map(|m| closed.update_from(&f.id(m)).unwrap().scale);
        assert_eq!(scales, [expected, UpdateScale::FULL]);
    }
}

#[test]
fn only_receipts_that_name_one_outer_state_make_a_quorum() {
    let mut f = Federation::new(&rules(4));
    f.round(&ALL);
    f.block([f.receipt(0), f.receipt(1), diverged(&f, 3)]);
    f.close();
    assert_eq!(f.open(), 1);
    assert_eq!(missing(&f), [(2, MissingPart::Receipt), (3, MissingPart::OuterState)]);
    let events = f.round(&[2]);
    assert!(events.contains(&LedgerEvent::OuterStateDiffers { round: 1, member: f.id(3) }));
    assert_eq!((f.accepted(1), f.convictions(), f.total(3)), (vec![0, 1, 2], vec![], 1000));
    assert_eq!(f.ledger.rounds().closed(1).unwrap().outer_state(), Some(state(1)));
}

#[test]
fn the_heaviest_group_wins_and_a_tie_goes_to_the_lowest_seat() {
    for (outlier, batches, expected) in
        [(0, 2, vec![0]), (2, 2, vec![0, 1]), (2, 3, vec![2]), (0, 1, vec![1, 2])]
    {
        let mut grants = [grant(1, 1); 3];
        grants[outlier].shares = batches;
        let mut f = Federation::new(&rules_with(&grants));
        f.each(&[0, 1, 2], |f, m| if m == outlier { diverged(f, m) } else { f.receipt(m) });
        f.close();
        assert_eq!(f.accepted(0), expected);
    }
}

#[test]
fn a_receipt_is_replaced_once_and_only_toward_a_supported_state() {
    let mut f = Federation::new(&rules(6));
    f.round(&SIX);
    let faulty = diverged(&f, 5);
    f.block([faulty.clone(), f.receipt(0), f.receipt(1)]);
    f.each(&SIX, Federation::held);
    assert_eq!(f.ledger.supported_states(), [].into(), "exactly f of the weight is too little");
    assert_eq!(f.examine(&f.receipt(5)), Err(RefusalReason::Repeated));
    f.block([f.receipt(2)]);
    assert_eq!(f.ledger.supported_states(), [state(1)].into());
    let same_state = f.receipt_with(0, |receipt| receipt.result.update.hash = hash(1));
    for statement in [same_state, diverged(&f, 0)] {
        assert_eq!(f.examine(&statement), Err(RefusalReason::Repeated));
    }
    f.block([f.receipt(5)]);
    assert!(missing(&f).contains(&(5, MissingPart::Bytes)), "its new update must be fetched");
    assert_eq!(f.examine(&faulty), Err(RefusalReason::Repeated));
    f.round(&[3, 4]);
    assert_eq!((f.accepted(1).len(), f.convictions()), (6, vec![]));
}

#[test]
fn replacing_a_receipt_does_not_void_held_statements_in_flight() {
    let mut f = Federation::new(&rules(6));
    f.round(&SIX);
    f.block([diverged(&f, 5), f.receipt(0), f.receipt(1), f.receipt(2)]);
    let in_flight = SIX.map(|member| f.held(member));
    f.block([f.receipt(5)]);
    f.block(in_flight.clone());
    let lacking_bytes = missing(&f).into_iter().filter(|(_, part)| *part == MissingPart::Bytes);
    assert_eq!(lacking_bytes.map(|(member, _)| member).collect::<Vec<_>>(), [5]);
    assert_eq!(f.examine(&in_flight[0]), Err(RefusalReason::UnknownReceipt));
}

#[test]
fn with_f_zero_every_named_state_is_supported_but_a_second_replacement_is_refused() {
    let mut f = Federation::new(&rules(3));
    f.round(&[0, 1, 2]);
    f.block([f.receipt(0), diverged(&f, 1), diverged(&f, 2)]);
    f.block([f.receipt(2)]);
    assert_eq!(f.ledger.supported_states(), [hash(1), state(1)].into());
    assert_eq!(f.examine(&diverged(&f, 2)), Err(RefusalReason::Repeated));
}

#[test]
fn an_agreed_snapshot_supports_its_state_and_receipts_make_no_restore_point() {
    let mut f = Federation::new(&rules(4));
    f.train_to(4, &ALL);
    f.block([diverged(&f, 3)]);
    f.block([f.receipt(3)]);
    f.round(&[0, 1, 2]);
    f.round(&ALL);
    assert_eq!((f.ledger.agreed_state(5), f.restore_points()), (None, vec![4]));
}

#[test]
fn with_f_zero_training_alone_from_a_wrong_state_goes_unpunished() {
    let mut f = Federation::new(&rules(3));
    f.round(&[2]);
    f.block([diverged(&f, 2)]);
    f.close();
    f.train_to(5, &[0]);
    f.pass(Window::Draw);
    assert_eq!((f.convictions(), f.total(2)), (vec![], 2000));
}

#[test]
fn the_schedule_credits_at_most_twice_the_honest_work_per_weight() {
    for (fraction, credited) in [(1000, 3 + 2), (0, 3 + 8)] {
        let mut f = Federation::new(&with_f(fraction, rules_with(&[grant(1, 8); 4])));
        f.each(&[0, 1, 2], |f, m| f.receipt_with(m, |receipt| receipt.batches = 1));
        f.round(&[3]);
        assert_eq!(f.ledger.rounds().counted_batches(), 2 * credited);
        // The plan after the next estimates the open round.
        let schedule = f.plan(2).schedule;
        assert_eq!(schedule.batches_per_step, credited);
        assert!(schedule.batches_before >= f.plan(1).schedule.batches_before);
    }
}

#[test]
fn the_rounds_partition_the_data_whatever_the_amendments() {
    let mut f = Federation::new(&rules_with(&[3, 1, 5, 2].map(|shares| grant(1, shares))));
    let mut read = BTreeSet::new();
    for round in 0..20 {
        let plan = f.plan(round);
        for member in f.ledger.members().iter() {
            let share = f.ledger.rounds().data_share(round, f.ledger.members(), member);
            let DataShare { slot, batches, slots, first } = share.unwrap();
            assert_eq!(batches, member.grant.shares);
            for start in (0..plan.steps).map(|step| first + step * slots + slot) {
                assert!((start..start + u64::from(batches)).all(|batch| read.insert(batch)));
            }
        }
        match round {
            4 => f.amend(&f.change(1, |it| it.shares = Some(7))),
            8 => f.amend(&steps(7)),
            9 => f.amend(&f.ledger.invitation(f.id(5), grant(1, 2))),
            _ => f.round(&f.validators()),
        };
        assert_eq!(f.plan(round + 1).first_step, plan.first_step + plan.steps);
    }
    assert!(read.iter().copied().eq(0..read.len() as u64), "some batches are left out");
}

#[test]
fn the_run_ends_with_its_budget_and_a_last_snapshot() {
    let mut f = Federation::new(&with_charter(rules(4), |charter| charter.total_batches = 17));
    f.train_to(2, &ALL);
    assert!(!f.ledger.is_finished());
    assert!(f.round(&ALL).contains(&LedgerEvent::Finished));
    for statement in [f.receipt(0), f.late(0)] {
        assert_eq!(f.examine(&statement), Err(RefusalReason::Finished));
    }
    assert_eq!(f.ledger.rounds().snapshot_before(3), 3);
    assert!(f.ledger.spans().iter().all(|(_, span)| span.phase != SpanPhase::Running));
}

#[test]
fn a_run_that_needs_private_members_ends_with_their_budget() {
    let mut f = Federation::new(&Rules { max_rounds: Some(2), ..rules(4) });
    assert!(!f.round(&ALL).contains(&LedgerEvent::Finished));
    assert!(f.round(&ALL).contains(&LedgerEvent::Finished));
}

#[test]
fn a_span_ends_when_it_is_full_or_not_extended() {
    let mut f = Federation::new(&Rules { span_rounds: 3, ..rules(4) });
    let running = |f: &Federation, m| f.ledger.spans().running(f.seat(m)).map(|(id, _)| id.first);
    let from = |f: &Federation, m, start| f.examine(&f.receipt_with(m, |r| r.span_start = start));
    f.round(&ALL);
    // Member 2 restarts, and member 3 misses the round.
    f.block([f.receipt_with(2, |receipt| receipt.span_start = 1)]);
    f.round(&[0, 1]);
    assert_eq!(ALL.map(|m| running(&f, m)), [Some(0), Some(0), Some(1), None]);
    assert_eq!(ALL.map(|m| from(&f, m, 0).is_ok()), [true, true, false, false]);
    f.round(&ALL);
    assert_eq!(ALL.map(|m| running(&f, m)), [None, None, Some(1), Some(2)]);
    assert_eq!(from(&f, 0, 0), Err(RefusalReason::SpanStart { start: 0 }));
}
