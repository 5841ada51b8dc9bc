//! Seats, keys and grants: what votes count for, and what batches count for.

use neuroshard_protocol::{
    Amendment, BATCH_WEIGHT, ByzantineFraction, Grant, LedgerEvent, Payload, RefusalReason, Rules,
    RulesError, Seat, Window,
};

use super::{drawn, steps, with_f};
use crate::federation::{ALL, Federation, grant, key, rules, rules_with, with_charter};

#[test]
fn a_seat_is_never_reused() {
    let mut f = Federation::new(&rules(4));
    f.amend(&Amendment::removal(Seat(3)));
    assert!(!f.is_member(3));
    for (member, seat) in [(5, Seat(4)), (3, Seat(5))] {
        let events = f.amend(&f.ledger.invitation(f.id(member), grant(0, 1)));
        assert!(events.contains(&LedgerEvent::MemberJoined { seat, member: f.id(member) }));
        assert_eq!(f.seat(member), seat);
    }
}

#[test]
fn only_validators_state_bytes_time_snapshots_and_verdicts() {
    let (mut f, span) = drawn(1, &[0]);
    let id = f.challenge(0, span, 0);
    f.bisect(&id);
    f.amend(&f.change(4, |it| it.votes = Some(0)));
    f.round(&[0, 1, 2, 3, 4]);
    f.block([f.receipt(4)]);
    let tick = Payload::Tick { window: Window::Audit, ticks: 0 };
    let verdict = f.verdict(4, &id).unwrap();
    for (_, payload) in [f.held(4), f.late(4), f.snapshot(4, 12), (4, tick), verdict] {
        assert_eq!(f.examine(&(4, payload.clone())), Err(RefusalReason::NoVotes));
        assert_eq!(f.examine(&(9, payload)), Err(RefusalReason::NotMember));
    }
}

#[test]
fn a_member_without_votes_can_only_propose_its_own_removal() {
    let f = Federation::new(&rules_with(&[grant(1, 1), grant(0, 1), grant(0, 1)]));
    for other in [steps(3), Amendment::removal(Seat(2))] {
        assert_eq!(f.examine(&f.back(1, &other)), Err(RefusalReason::NoVotes));
    }
    assert_eq!(f.examine(&f.back(1, &Amendment::removal(Seat(1)))), Ok(()));
}

#[test]
fn a_validator_need_not_train() {
    let mut f = Federation::new(&rules_with(&[grant(1, 0), grant(0, 1), grant(0, 1)]));
    let no_batches = Err(RefusalReason::Batches { batches: 1, max: 0 });
    assert_eq!(f.examine(&f.receipt(0)), no_batches);
    assert_eq!(f.examine(&f.announce(0, true)), no_batches);
    for _ in 0..2 {
        f.each(&[1, 2], Federation::receipt);
        f.block([f.held(0)]);
    }
    assert_eq!(f.open(), 2, "no round waits for it");
    let [validator, trainer] = [0, 2].map(|m| f.chance(m, f.span(1, 0)));
    assert!(validator == 0.0 && (trainer - 0.2).abs() < 1e-9);
}

#[test]
fn availability_counts_by_votes_and_the_quorum_by_weight() {
    let mut f = Federation::new(&rules_with(&[grant(5, 1), grant(1, 1), grant(1, 1), grant(0, 7)]));
    f.each(&[0, 1, 2], Federation::receipt);
    f.close();
    assert_eq!(f.open(), 0, "all votes have only 3 of 10 batches");
    f.block([f.receipt(3)]);
    f.each(&[1, 2], Federation::held);
    assert_eq!(f.open(), 0, "two of three validators have only 2 of 7 votes");
    f.block([f.held(0)]);
    assert_eq!(f.accepted(0), [0, 1, 2, 3]);
}

#[test]
fn statements_are_kept_by_seat_and_counted_by_the_current_grants() {
    let mut f = Federation::new(&rules(4));
    f.train_to(3, &ALL);
    f.each(&ALL, Federation::receipt);
    f.close();
    let tick = Payload::Tick { window: Window::Audit, ticks: 0 };
    f.block([(0, tick.clone()), f.snapshot(0, 4)]);
    f.replace_key(0, 7);
    for statement in [(7, tick), f.snapshot(7, 4)] {
        // The old key's were withdrawn.
        f.block([statement.clone()]);
        assert_eq!(f.examine(&statement), Err(RefusalReason::Repeated));
    }
    let tallies = |f: &Federation| {
        (f.ledger.clocks().ticks(Window::Audit), f.ledger.rounds().snapshot_before(4))
    };
    assert_eq!(tallies(&f), (0, 0));
    // The amendment's own block completes them: no other may follow.
    f.amend(&f.change(7, |it| it.votes = Some(7)));
    assert_eq!(tallies(&f), (1, 4));
}

#[test]
fn pay_follows_the_trained_batches_but_weight_and_audits_follow_the_grant() {
    let mut f =
        Federation::new(&with_charter(rules_with(&[grant(1, 4); 4]), |it| it.audit_percent = 2));
    for _ in 0..64 {
        f.block([f.receipt_with(3, |receipt| receipt.batches = 1)]);
        f.round(&[0, 1, 2]);
    }
    assert_eq!([0, 3].map(|m| f.total(m)), [256_000, 64_000]);
    assert_eq!(f.weights(63), [0, 1, 2, 3].map(|seat| (seat, 4 * BATCH_WEIGHT)));
    let span = f.span(0, 0);
    assert_eq!(f.chance(3, span), f.chance(1, span));
    // Its deposit is worth 8 spans of its grant, and that of the others 32.
    let rates = [0, 3].map(|m| f.ledger.audit_rate(f.member(m)));
    assert_eq!(rates, [(1 << 32) / 16, (1 << 32) / 8]);
}

#[test]
fn with_f_zero_aggregation_weights_are_the_trained_batches() {
    let mut f = Federation::new(&with_f(0, rules_with(&[grant(1, 4); 2])));
    f.block([f.receipt_with(1, |receipt| receipt.batches = 3)]);
    f.round(&[0]);
    assert_eq!(f.weights(0), [(0, 4 * BATCH_WEIGHT), (1, 3 * BATCH_WEIGHT)]);
    assert_eq!(f.ledger.rounds().closed(0).unwrap().byzantine_weight, 0);
}

#[test]
fn reports_of_speed_change_no_grant_and_no_audit_rate() {
    let mut f = Federation::new(&rules(4));
    f.requested_batches[3] = u16::MAX;
    f.train_to(20, &ALL);
    assert_eq!(f.ledger.trainer(Seat(3)).requested_batches, u16::MAX);
    let more = f.receipt_with(3, |receipt| receipt.batches = 2);
    assert_eq!(f.examine(&more), Err(RefusalReason::Batches { batches: 2, max: 1 }));
    assert_eq!(f.chance(0, f.span(3, 18)), f.chance(3, f.span(0, 18)));
}

#[test]
fn an_invitation_grants_no_vote_and_proposes_a_third_from_the_fourth_trainer_on() {
    let default = Grant::TRAINER;
    assert_eq!((default.votes, default.shares), (0, 1));
    let fraction = |rules: &Rules, grant| {
        Federation::new(rules).ledger.invitation(key(9).public_key(), grant).byzantine_fraction
    };
    let third = Some(ByzantineFraction::THIRD);
    assert_eq!(fraction(&rules(2), default), None);
    assert_eq!(fraction(&rules(3), default), third);
    assert_eq!(fraction(&rules(3), grant(1, 0)), None);
    assert_eq!(fraction(&rules_with(&[grant(1, 1), grant(1, 1), grant(1, 0)]), default), None);
    assert_eq!(fraction(&with_f(500, rules(3)), default), None);
    let mut chosen = rules(3);
    chosen.flags.has_explicit_fraction = true;
    assert_eq!(fraction(&chosen, default), None);
}

#[test]
fn a_private_member_is_neither_audited_nor_paid_and_its_weight_counts() {
    let mut grants = [grant(1, 1); 4];
    grants[3].is_private = true;
    let mut f = Federation::new(&rules_with(&grants));
    for (_, public) in [f.receipt(0), f.receipt_with(3, |it| it.result.losses = vec![0; 2])] {
        assert_eq!(f.examine(&(3, public)), Err(RefusalReason::ResultForm));
    }
    f.train_to(2, &[0, 1, 3]);
    assert_eq!(f.ledger.rounds().closed(1).unwrap().byzantine_weight, 4 * BATCH_WEIGHT / 3);
    assert!(f.ledger.spans().get(&f.span(3, 0)).is_none());
    assert!(f.chance(3, f.span(0, 0)) > 0.0, "it still audits the others");
    f.pass(Window::Draw);
    assert_eq!(ALL.map(|m| f.total(m)), [2000, 2000, 0, 0]);
}

#[test]
fn becoming_private_does_not_shield_public_spans() {
    let (mut f, span) = drawn(1, &[0]);
    f.amend(&f.change(5, |it| it.is_private = Some(true)));
    f.prove_fraud(0, span);
    assert!(f.is_suspended(5));
}

#[test]
fn a_new_key_takes_over_the_seat_but_not_its_running_span() {
    let mut f = Federation::new(&rules(4));
    f.round(&ALL);
    let events = f.replace_key(0, 7);
    assert!(events.contains(&LedgerEvent::KeyReplaced { old_key: f.id(0), member: f.id(7) }));
    assert_eq!(f.examine(&f.late(0)), Err(RefusalReason::NotMember));
    assert_eq!((f.seat(7), f.funds(7).deposit), (Seat(0), 1000));
    // The span keeps the old key, under which its updates were computed.
    assert_eq!(f.ledger.spans().get(&f.span(0, 0)).unwrap().seat, Seat(0));
    let continued = f.receipt_with(7, |receipt| receipt.span_start = 0);
    assert_eq!(f.examine(&continued), Err(RefusalReason::SpanStart { start: 0 }));
    f.round(&[7, 1, 2]);
}

#[test]
fn statements_of_an_earlier_membership_cannot_be_replayed() {
    let mut f = Federation::new(&rules(4));
    let leaving = Amendment::removal(Seat(3));
    let old = [f.announce(3, false), f.back(3, &steps(3)), f.double_vote(0, 3, 1)];
    f.amend(&leaving);
    f.amend(&f.ledger.invitation(f.id(3), grant(1, 1)));
    for statement in old {
        assert!(matches!(f.examine(&statement), Err(RefusalReason::TooLate { .. })));
    }
    assert_eq!(f.examine(&f.back(0, &leaving)), Err(RulesError::UnknownSeat(Seat(3)).into()));
}

#[test]
fn an_announcement_is_valid_once_and_must_change_something() {
    let mut f = Federation::new(&rules(4));
    assert_eq!(f.examine(&f.announce(3, true)), Err(RefusalReason::Repeated));
    let stopped = f.announce(3, false);
    f.block([stopped.clone()]);
    assert_eq!(f.ledger.missing().len(), 3);
    f.block([f.announce(3, true)]);
    assert!(matches!(f.examine(&stopped), Err(RefusalReason::TooLate { .. })));
}

#[test]
fn the_last_validators_are_those_that_have_decided_the_last_block() {
    let mut f = Federation::new(&rules(4));
    let founders = f.ledger.members().validators();
    assert_eq!(f.ledger.last_validators(), founders);
    f.replace_key(1, 5);
    assert_eq!(f.ledger.last_validators(), founders);
    f.block([]);
    assert_eq!(f.ledger.last_validators(), f.ledger.members().validators());
}
