//! The ledger's rules for blocks, rounds, history and membership, each at its boundary.

use neuroshard_protocol::{
    ArithmeticSet, Block, ByzantineFraction, Ledger, LedgerEvent, MemberStanding, MissingPart,
    Offence, Payload, Receipt, RefusalReason, Rules, SpanPhase, Window,
};

use crate::federation::{
    ALL, Federation, STAKE, Statement, hash, rules, rules_with, snapshot, state,
};

fn with_f(fraction: u16, rules: Rules) -> Federation {
    Federation::new(&Rules { byzantine_fraction: Some(ByzantineFraction(fraction)), ..rules })
}

fn announce(f: &Federation, member: usize) -> Statement {
    let sequence = f.member(member).trainer.sequence;
    (member, Payload::Trainer { sequence, is_running: true, replays: ArithmeticSet(1) })
}

fn weights(f: &Federation, round: u64) -> Vec<u64> {
    f.ledger.closed(round).unwrap().updates.iter().map(|update| update.weight).collect()
}

#[test]
fn a_round_closes_when_more_than_two_thirds_hold_every_expected_update() {
    let mut f = Federation::new(&rules(4));
    f.each(&ALL, Federation::receipt);
    assert_eq!(f.examine(&f.receipt(0)), Err(RefusalReason::Repeated));
    f.each(&[0, 1], Federation::held);
    assert_eq!(
        f.ledger.missing().iter().map(|it| it.1).collect::<Vec<_>>(),
        [MissingPart::Bytes; 4]
    );
    assert_eq!(f.examine(&f.held(0)), Err(RefusalReason::Repeated));
    let late = f.late(3);
    assert_eq!(f.block([f.held(2)]), [LedgerEvent::RoundClosed { round: 0 }]);
    assert_eq!(weights(&f, 0), [STAKE; 4]);
    assert_eq!(f.ledger.closed(0).unwrap().byzantine_weight, 4 * STAKE / 3);
    assert!(matches!(f.examine(&late), Err(RefusalReason::TooLate { .. })));
}

#[test]
fn a_quorum_is_more_than_twice_f_of_all_stake() {
    // f in 3000ths, and the fewest of six equal members that close a round.
    for (fraction, least) in [(0, 1), (249, 1), (250, 2), (500, 3), (999, 4), (1000, 5)] {
        let mut f = with_f(fraction, rules(6));
        for member in 0..least {
            assert_eq!(f.open(), 0, "f = {fraction}");
            f.block([f.receipt(member)]);
            f.close();
        }
        assert_eq!(f.open(), 1, "f = {fraction}");
    }
}

#[test]
fn waiting_consumes_nothing() {
    let mut f = Federation::new(&rules(4));
    f.each(&[0, 1], Federation::receipt);
    f.close();
    let before = (f.ledger.rounds().clone(), f.ledger.pending().clone());
    (0..50).for_each(|_| Window::ALL.into_iter().for_each(|window| f.tick(window, 1)));
    assert_eq!((f.ledger.rounds(), f.ledger.pending()), (&before.0, &before.1));
    assert_eq!((f.ledger.counted_batches(), f.validators().len()), (0, 4));
    f.round(&[2]);
    assert_eq!(weights(&f, 0).len(), 3);
}

#[test]
fn a_straggler_costs_one_wait_and_then_exponentially_fewer() {
    let mut f = Federation::new(&rules(4));
    f.each(&[0, 1, 2], Federation::receipt);
    f.each(&ALL, Federation::held);
    f.each(&[0, 1], Federation::late);
    assert_eq!((f.open(), f.ledger.missing()), (0, vec![(f.id(3), MissingPart::Receipt)]));
    f.block([f.late(2)]);
    assert_eq!((f.open(), f.ledger.missing().len()), (1, 3));
    // It keeps announcing itself, and never delivers.
    let mut awaited = Vec::new();
    while f.open() < 200 {
        f.offer([announce(&f, 3)]);
        awaited.extend((f.ledger.missing().len() == 4).then_some(f.open()));
        f.round(&[0, 1, 2]);
        f.tick(Window::Draw, 1);
    }
    assert_eq!(awaited, [1, 3, 7, 15, 31, 63, 127, 191]);
    f.round(&ALL);
    assert_eq!(f.ledger.missing().len(), 4);
}

#[test]
fn malformed_receipts_are_refused() {
    use RefusalReason::{Batches, OuterState, ResultForm, SpanStart, TooEarly, UpdateSize};
    let f = Federation::new(&rules(4));
    type Change = fn(&mut Receipt);
    let cases: [(Change, _); 11] = [
        (|r| r.result.update.size_bytes = 0, RefusalReason::EmptyUpdate),
        (|r| r.round = 1, TooEarly { what: "round", number: 1, now: 0 }),
        (|r| r.batches = 0, Batches { batches: 0, max: 1 }),
        (|r| r.batches = 2, Batches { batches: 2, max: 1 }),
        (|r| r.requested_batches = 17, Batches { batches: 17, max: 16 }),
        (|r| r.result.update.size_bytes = 1001, UpdateSize { bytes: 1001, max: 1000 }),
        (|r| r.result.losses.push(0), ResultForm),
        (|r| r.result.execution_key = None, ResultForm),
        (|r| r.result.epsilon_millionths = Some(1), ResultForm),
        (|r| r.outer_state = hash(1), OuterState),
        (|r| r.span_start = 1, SpanStart { start: 1 }),
    ];
    for (change, reason) in cases {
        assert_eq!(f.examine(&f.receipt_with(0, change)), Err(reason));
    }
    assert_eq!(f.examine(&f.receipt_with(0, |r| r.result.update.size_bytes = 1000)), Ok(()));
    assert_eq!(f.examine(&f.receipt(5)), Err(RefusalReason::NotMember));
}

#[test]
fn the_schedule_credits_at_most_twice_the_honest_work_per_stake() {
    for (fraction, credited, weight) in [(1000, 3 + 2, STAKE), (0, 3 + 8, 8)] {
        let mut f = with_f(fraction, rules(4));
        f.requested_batches[3] = 8;
        f.train_to(14, &ALL);
        let before = f.ledger.counted_batches();
        f.round(&ALL);
        assert_eq!(f.ledger.closed(14).unwrap().update_from(&f.id(3)).unwrap().weight, weight);
        assert_eq!(f.ledger.counted_batches() - before, 2 * credited);
        // The plan after next estimates the open round.
        let schedule = f.ledger.rounds()[&16].plan.schedule;
        assert_eq!(
            (schedule.batches_before, schedule.batches_per_step),
            (before + 4 * credited, credited)
        );
    }
}

#[test]
fn the_run_ends_with_its_budget_and_a_last_snapshot() {
    let mut f = Federation::new(&Rules { total_batches: 17, ..rules(4) });
    f.train_to(2, &ALL);
    assert!(!f.ledger.is_finished());
    assert!(f.round(&ALL).contains(&LedgerEvent::Finished));
    assert_eq!(f.examine(&f.receipt(0)), Err(RefusalReason::Finished));
    assert_eq!(f.ledger.snapshot_before(3), 3);
    f.pass(Window::Draw);
    assert_eq!((ALL.map(|m| f.paid(m)), f.ledger.spans().len()), ([3000; 4], 0));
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
    let is_running =
        |f: &Federation, m, first| f.ledger.spans()[&f.span(m, first)].phase == SpanPhase::Running;
    let from = |f: &Federation, m, start| f.examine(&f.receipt_with(m, |r| r.span_start = start));
    f.round(&ALL);
    // Member 2 restarts, and member 3 misses the round.
    f.block([f.receipt_with(2, |receipt| receipt.span_start = 1)]);
    f.round(&[0, 1]);
    assert_eq!(ALL.map(|m| is_running(&f, m, 0)), [true, true, false, false]);
    assert_eq!(ALL.map(|m| from(&f, m, 0).is_ok()), [true, true, false, false]);
    f.round(&ALL);
    assert_eq!((is_running(&f, 0, 0), is_running(&f, 2, 1)), (false, true));
    assert_eq!(from(&f, 0, 0), Err(RefusalReason::SpanStart { start: 0 }));
}

#[test]
fn a_state_is_agreed_by_more_than_a_third_and_other_receipts_can_be_replaced() {
    let mut f = Federation::new(&rules(6));
    f.round(&[0, 1, 2, 3, 4, 5]);
    f.block([f.receipt_with(5, |r| r.outer_state = hash(1)), f.receipt(0), f.receipt(1)]);
    assert_eq!((f.ledger.agreed_state(1), f.ledger.pending().len()), (None, 3));
    let events = f.block([f.receipt(2)]);
    assert!(events.contains(&LedgerEvent::OuterStateDiffers { round: 1, member: f.id(5) }));
    assert_eq!(f.ledger.agreed_state(1), Some(state(1)));
    f.round(&[3, 4, 5]);
    assert_eq!((weights(&f, 1).len(), f.convictions()), (6, vec![]));
}

#[test]
fn a_wrong_state_that_comes_out_later_voids_the_span_and_then_suspends() {
    let mut f = with_f(0, rules(4));
    for (round, counts_from) in [(0, 0), (4, 8 + 2), (12, 16 + 4)] {
        f.train_to(round + 1, &[0]);
        f.block([f.receipt_with(3, |receipt| receipt.outer_state = hash(1))]);
        f.close();
        f.train_to(round + 3, &[0]);
        // Neither span is paid before the snapshot has settled the states.
        f.pass(Window::Draw);
        assert!(f.ledger.spans().contains_key(&f.span(3, round + 1)));
        f.round(&[0]);
        assert!(!f.ledger.spans().contains_key(&f.span(3, round + 1)));
        assert_eq!((f.paid(3), f.member(3).counts_from), (0, counts_from));
    }
    assert_eq!(f.convictions(), [(3, Offence::WrongState); 2]);
    f.train_to(19, &[0]);
    assert_eq!(f.examine(&f.receipt(3)), Err(RefusalReason::Suspended { until: 20 }));
    f.round(&[0]);
    f.round(&[3]);
}

#[test]
fn a_snapshot_is_agreed_by_more_than_a_third() {
    let (mut f, all) = (Federation::new(&rules(6)), [0, 1, 2, 3, 4, 5]);
    f.train_to(3, &all);
    assert!(matches!(f.examine(&f.snapshot(0, 4)), Err(RefusalReason::TooEarly { .. })));
    assert_eq!(f.examine(&f.snapshot(0, 3)), Err(RefusalReason::Snapshot));
    f.each(&all, Federation::receipt);
    f.close();
    let other = |states| (5, Payload::Snapshot { round: 4, blob: snapshot(9), states });
    for states in [0, 5] {
        assert_eq!(f.examine(&other(vec![hash(1); states])), Err(RefusalReason::Snapshot));
    }
    f.block([f.snapshot(0, 4), f.snapshot(1, 4), other(vec![hash(1)])]);
    assert_eq!(f.examine(&f.snapshot(5, 4)), Err(RefusalReason::Repeated));
    assert_eq!(f.ledger.snapshot_before(4), 0);
    f.block([f.snapshot(2, 4)]);
    assert_eq!(f.ledger.rounds()[&4].agreed_snapshot(), Some(snapshot(4)));
}

#[test]
fn history_reaches_back_two_snapshots_and_to_what_audits_pin() {
    let mut f = Federation::new(&rules(4));
    let known = |f: &Federation| f.ledger.rounds().keys().copied().collect::<Vec<_>>();
    f.train_to(6, &ALL);
    let span = f.span(1, 4);
    f.block([(0, Payload::Draw { span, proof: None })]);
    f.train_to(16, &ALL);
    assert_eq!(f.ledger.history_start(), 0, "the first spans can still be drawn");
    f.pass(Window::Draw);
    assert_eq!(known(&f), [4, 5, 12, 13, 14, 15, 16, 17]);
    f.block([f.testimony(0, span, 0)]);
    assert_eq!(known(&f), [12, 13, 14, 15, 16, 17]);
}

#[test]
fn a_full_history_delays_the_close_until_the_block_that_frees_it() {
    let mut f = Federation::new(&rules(4));
    let most = f.ledger.rules().max_history();
    f.train_to(most, &ALL);
    f.each(&ALL, Federation::receipt);
    f.close();
    f.tick(Window::Draw, 1);
    assert!(f.ledger.is_history_full() && f.open() == most);
    f.tick(Window::Draw, 1);
    assert_eq!(f.open(), most + 1);
}

#[test]
fn a_clock_ticks_on_more_than_two_thirds() {
    let mut f = Federation::new(&rules(6));
    let tick = |_: &Federation, m| (m, Payload::Tick { window: Window::Audit, epoch: 0 });
    assert_eq!(Window::ALL.map(|window| f.ledger.needs_tick(window)), [false; 2]);
    f.each(&[0, 1, 2, 3], tick);
    assert_eq!(
        (f.ledger.epoch(Window::Audit), f.examine(&tick(&f, 0))),
        (0, Err(RefusalReason::Repeated))
    );
    f.each(&[4], tick);
    assert_eq!(Window::ALL.map(|window| f.ledger.epoch(window)), [0, 1]);
    assert!(matches!(f.examine(&tick(&f, 5)), Err(RefusalReason::TooLate { .. })));
}

#[test]
fn members_join_by_more_than_a_third_and_leave() {
    let mut f = Federation::new(&rules(3));
    let invite = |f: &Federation, m| (m, Payload::Invite { member: f.id(5), height: f.height() });
    let old = invite(&f, 0);
    f.block([old.clone()]);
    assert!(!f.is_member(5));
    f.each(&[1], invite);
    assert_eq!((f.member(5).standing, f.ledger.all_stake()), (MemberStanding::Invited, 3 * STAKE));
    assert_eq!(f.ledger.byzantine_fraction(), ByzantineFraction::ZERO);
    f.block([(5, Payload::Present { height: f.height() })]);
    f.round(&[0, 1, 2, 5]);
    let leave = (5, Payload::Leave { height: f.height() });
    f.block([leave.clone()]);
    assert_eq!((f.validators().len(), f.examine(&f.late(5))), (3, Err(RefusalReason::Leaving)));
    assert_eq!(f.ledger.byzantine_fraction(), ByzantineFraction::THIRD, "f never falls");
    f.pass(Window::Draw);
    assert_eq!((f.is_member(5), f.balance(5), f.ledger.supply().burnt), (false, 1000, STAKE));
    // Neither the old invitation nor, after a new one, the old request to leave is valid again.
    assert!(matches!(f.examine(&old), Err(RefusalReason::TooLate { .. })));
    f.each(&[0, 1], invite);
    assert!(matches!(f.examine(&leave), Err(RefusalReason::TooLate { .. })));
    f.tick(Window::Audit, 4);
    assert!(f.is_member(5));
    f.tick(Window::Audit, 1);
    assert!(!f.is_member(5), "the invitation has lapsed");
    f.each(&[0, 1, 2], |f, m| (m, Payload::Leave { height: f.height() }));
    assert_eq!(f.validators().len(), 1, "the last validator stays");
}

#[test]
fn weights_follow_stake() {
    let mut f = Federation::new(&rules_with(&[1, 2, 3, 4]));
    f.round(&[0, 1, 3]);
    let closed = f.ledger.closed(0).unwrap();
    assert_eq!(
        ALL.map(|m| closed.update_from(&f.id(m)).map(|it| it.weight)),
        [Some(1), Some(2), None, Some(4)]
    );
}

#[test]
fn wrong_blocks_change_nothing_and_are_named() {
    let f = Federation::new(&rules(4));
    let good = f.ledger.next_block(&[f.sign(f.late(0)), f.sign(f.late(1))]);
    assert!(f.ledger.apply(&good).is_ok());
    type Change = fn(&mut Block);
    let changes: [(&str, Change); 6] = [
        ("the next block is 1", |b| b.height = 2),
        ("the last one is", |b| b.parent = hash(1)),
        ("was built on ledger", |b| b.ledger = hash(1)),
        ("at most 1024", |b| b.transactions = vec![b.transactions[0].clone(); 1025]),
        ("already stated this", |b| b.transactions[1] = b.transactions[0].clone()),
        ("signature is invalid", |b| b.transactions[1].signature.signature.0[0] ^= 1),
    ];
    for (message, change) in changes {
        let mut block = good.clone();
        change(&mut block);
        let error = f.ledger.apply(&block).unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
    }
}

#[test]
fn snapshots_fit_only_their_root() {
    let mut f = Federation::new(&rules(4));
    f.train_to(2, &ALL);
    f.block([f.receipt(0), (0, Payload::Draw { span: f.span(1, 0), proof: None })]);
    let root = f.ledger.root();
    let snapshot = f.ledger.to_snapshot();
    assert_eq!(Ledger::from_snapshot(&snapshot, root), Ok(f.ledger.clone()));
    assert!(Ledger::from_snapshot(&snapshot, hash(1)).is_err());
    for i in (0..snapshot.len()).step_by(7) {
        assert!(Ledger::from_snapshot(&snapshot[..i], root).is_err());
        let mut damaged = snapshot.clone();
        damaged[i] ^= 0x41;
        assert!(Ledger::from_snapshot(&damaged, root).is_err(), "byte {i}");
    }
}
