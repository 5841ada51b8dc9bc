//! Snapshots of the outer state, the rounds that the ledger keeps, and its clocks.

use neuroshard_protocol::{Payload, RefusalReason, Rules, SnapshotRef, Window};

use super::{SIX, audited, steps};
use crate::federation::{ALL, Federation, hash, rules, snapshot, state};

#[test]
fn a_snapshot_is_agreed_by_more_than_a_third_of_the_votes() {
    let mut f = Federation::new(&rules(6));
    f.train_to(3, &SIX);
    assert!(matches!(f.examine(&f.snapshot(0, 4)), Err(RefusalReason::TooEarly { .. })));
    for round in [0, 3] {
        assert_eq!(f.examine(&f.snapshot(0, round)), Err(RefusalReason::NoSnapshotDue));
    }
    f.each(&SIX, Federation::receipt);
    f.close();
    let right = SnapshotRef { blob: snapshot(4), state: state(4) };
    let other = |member, snapshot| (member, Payload::Snapshot { round: 4, snapshot });
    f.block([
        f.snapshot(0, 4),
        f.snapshot(1, 4),
        other(4, SnapshotRef { blob: snapshot(9), ..right }),
        other(5, SnapshotRef { state: hash(1), ..right }),
    ]);
    assert_eq!(f.examine(&f.snapshot(5, 4)), Err(RefusalReason::Repeated));
    assert_eq!(f.ledger.rounds().agreed_snapshot(4), None);
    f.block([f.snapshot(2, 4)]);
    assert_eq!(f.ledger.rounds().agreed_snapshot(4), Some(right));
    f.run_to(13);
    assert!(matches!(f.examine(&f.snapshot(3, 4)), Err(RefusalReason::TooLate { .. })));
}

#[test]
fn history_reaches_back_two_snapshots_and_to_what_audits_pin() {
    let mut f = Federation::with_draws(&audited(4), &[(0, 1, 6)]);
    let known = |f: &Federation| Vec::from_iter(f.ledger.rounds().iter().map(|(round, _)| round));
    f.train_to(8, &ALL);
    let span = f.span(1, 6);
    f.block([f.draw(0, span)]);
    f.train_to(16, &ALL);
    assert_eq!(f.ledger.history_start(), 0, "the first spans can still be drawn");
    f.pass(Window::Draw);
    assert_eq!(known(&f), [4, 5, 6, 7, 12, 13, 14, 15, 16, 17]);
    f.block([f.testimony(0, span, 0)]);
    assert_eq!(known(&f), [12, 13, 14, 15, 16, 17]);
}

#[test]
fn a_full_history_delays_a_close_but_not_an_amendment() {
    let mut f = Federation::new(&rules(4));
    let most = f.ledger.rules().max_history();
    f.train_to(most, &ALL);
    f.each(&ALL, Federation::receipt);
    f.close();
    f.tick(Window::Draw, 1);
    assert!(f.ledger.is_history_full() && f.open() == most);
    let mut amended = f.clone();
    amended.amend(&steps(3));
    assert_eq!((amended.open(), amended.accepted(most)), (most + 1, vec![]));
    f.tick(Window::Draw, 1);
    assert_eq!((f.open(), f.accepted(most).len()), (most + 1, 4));
}

/// Nodes that jump to the newest snapshot never vote on those before it.
#[test]
fn a_gap_in_the_agreed_snapshots_cannot_keep_the_history_full() {
    let mut f = Federation::new(&Rules { span_rounds: 31, ..rules(4) });
    let most = f.ledger.rules().max_history();
    while f.open() < 2 * most {
        if f.ledger.is_history_full() {
            let newest = f.open() - f.open() % f.ledger.rules().snapshot_rounds;
            f.offer(ALL.map(|member| f.snapshot(member, newest)));
            f.pass(Window::Draw);
            assert!(!f.ledger.is_history_full(), "round {} never closes", f.open());
        }
        f.each(&ALL, Federation::receipt);
        f.close();
        assert!(f.open() - f.ledger.history_start() <= most);
    }
}

#[test]
fn a_clock_ticks_when_more_than_two_thirds_of_the_votes_say_so() {
    let mut f = Federation::new(&rules(6));
    let tick = |_: &Federation, m| (m, Payload::Tick { window: Window::Audit, ticks: 0 });
    let ticks = |f: &Federation| Window::ALL.map(|window| f.ledger.clocks().ticks(window));
    f.each(&[0, 1, 2, 3], tick);
    assert_eq!((ticks(&f), f.examine(&tick(&f, 0))), ([0, 0], Err(RefusalReason::Repeated)));
    f.each(&[4], tick);
    assert_eq!(ticks(&f), [0, 1]);
    assert!(matches!(f.examine(&tick(&f, 5)), Err(RefusalReason::TooLate { .. })));
}

#[test]
fn a_clock_needs_ticks_only_while_something_waits_for_it() {
    let mut f = Federation::with_draws(&audited(4), &[(0, 1, 0)]);
    let needs = |f: &Federation| Window::ALL.map(|window| f.ledger.spans().needs_tick(window));
    f.round(&ALL);
    assert_eq!(needs(&f), [false, false]);
    f.round(&ALL);
    assert_eq!(needs(&f), [true, false]);
    f.block([f.draw(0, f.span(1, 0))]);
    f.pass(Window::Draw);
    assert_eq!(needs(&f), [false, true]);
    f.pass(Window::Audit);
    assert_eq!(needs(&f), [false, false]);
}
