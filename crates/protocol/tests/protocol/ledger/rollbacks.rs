//! The amendments that replace the model: rollbacks to restore points, and growth.

use neuroshard_protocol::{
    Amendment, LearningRate, LedgerEvent, RefusalReason, Rules, Seat, SnapshotRef, Window,
};

use super::{growing, growth, rollback};
use crate::federation::{ALL, Federation, rules, snapshot, state, with_charter};

#[test]
fn restore_points_thin_out_with_age() {
    let mut f = Federation::new(&Rules { restore_points: 3, ..rules(4) });
    for index in 1..40 {
        f.run_to(4 * index + 1);
        let points = f.restore_points();
        assert!(points.len() <= 2 + 3 && points.contains(&(4 * index)), "{points:?}");
        assert!(index < 8 || points[0] <= 4 * (index - 4), "{points:?}");
    }
    assert_eq!(f.restore_points(), [128, 144, 152, 156]);
}

#[test]
fn more_than_a_third_of_the_votes_keep_the_restore_points_that_they_back() {
    for (backers, kept) in [(&[0][..], 0), (&[0, 1], 2)] {
        let mut f = Federation::new(&rules(4));
        f.run_to(9);
        for target in [4, 8] {
            f.each(backers, |f, m| f.back(m, &rollback(target)));
        }
        f.run_to(21);
        assert_eq!((f.restore_points().len(), f.proposal_count()), (2 + kept, kept));
    }
}

#[test]
fn neither_leaving_nor_withdrawing_destroys_the_restore_point_of_a_proposal() {
    for (backers, leaves) in [([0, 1], true), ([0, 3], false)] {
        let mut f = Federation::new(&rules(4));
        f.run_to(5);
        let amendment = Amendment { rollback: Some(4), ..Amendment::removal(Seat(3)) };
        f.each(&backers, |f, m| f.back(m, &amendment));
        f.run_to(21);
        if leaves {
            f.amend(&Amendment::removal(Seat(3)));
        } else {
            f.block([f.withdraw(3, &amendment)]);
        }
        f.run_to(29);
        f.amend(&rollback(4));
    }
}

#[test]
fn a_rollback_cancels_the_open_round_and_repeats_neither_round_nor_data() {
    let mut f = Federation::new(&rules(4));
    f.train_to(9, &ALL);
    f.block([f.receipt(0)]);
    let stale = f.receipt(1);
    let data = |f: &Federation| {
        f.ledger.rounds().data_share(f.open(), f.ledger.members(), f.member(0)).unwrap().first
    };
    let before = data(&f);
    let lr = Some(LearningRate::new(1e-5));
    let events = f.amend(&Amendment { lr, ..rollback(4) });
    assert!(events.contains(&LedgerEvent::RolledBack { cancelled: 9, to: 4 }));
    let rounds = f.ledger.rounds();
    assert!(rounds.is_cancelled(9) && rounds.closed(9).is_none() && f.examine(&stale).is_err());
    assert_eq!((f.open(), rounds.counted_batches()), (10, 4 * 8));
    assert_eq!(rounds.agreed_snapshot(10).unwrap().blob, snapshot(4));
    assert_eq!(f.ledger.supported_states(), [state(4)].into());
    let schedules = [10, 11].map(|round| f.plan(round).schedule);
    assert_eq!(schedules.map(|it| (it.batches_before, it.lr)), [(32, lr), (40, lr)]);
    assert!(data(&f) > before);

    let continued = f.receipt_with(0, |receipt| receipt.span_start = 8);
    assert_eq!(f.examine(&continued), Err(RefusalReason::SpanStart { start: 8 }));
    // The work that was undone is paid, and the rollback can be undone too.
    f.pass(Window::Draw);
    assert_eq!((f.total(0), f.funds(0).unsettled), (9000, 0));
    f.amend(&rollback(8));
    assert_eq!(f.ledger.agreed_state(11), Some(state(8)));
    assert_eq!(f.ledger.rounds().counted_batches(), 8 * 8);
}

#[test]
fn the_initial_state_is_a_restore_point_before_any_snapshot_and_after_all_rotations() {
    for rounds in [0, 2, 41] {
        let mut f = Federation::new(&rules(4));
        f.run_to(rounds);
        let events = f.amend(&rollback(0));
        assert!(events.contains(&LedgerEvent::RolledBack { cancelled: rounds, to: 0 }));
        let next = rounds + 1;
        let agreed = f.ledger.rounds().agreed_snapshot(next).unwrap();
        assert_eq!((agreed.blob, agreed.state), (SnapshotRef::initial_blob(), state(0)));
        assert_eq!(f.ledger.supported_states(), [state(0)].into());
        assert_eq!(f.plan(next).schedule.batches_before, 0);
        f.round(&ALL);
        assert_eq!([next, next + 1].map(|n| f.ledger.starts_from_initial_state(n)), [true, false]);
    }
}

#[test]
fn backing_a_rollback_to_the_initial_state_unpins_no_snapshot() {
    let mut f = Federation::new(&rules(4));
    f.run_to(5);
    f.each(&[0, 1], |f, m| f.back(m, &rollback(4)));
    f.each(&[0, 1], |f, m| f.back(m, &rollback(0)));
    f.each(&[0, 1], |f, m| f.withdraw(m, &rollback(4)));
    f.run_to(21);
    assert!(f.restore_points().contains(&4));
}

#[test]
fn a_rollback_reopens_a_finished_run() {
    let mut f = Federation::new(&with_charter(rules(4), |charter| charter.total_batches = 48));
    f.train_to(6, &ALL);
    assert!(f.ledger.is_finished());
    f.amend(&rollback(4));
    f.round(&ALL);
    assert!(f.round(&ALL).contains(&LedgerEvent::Finished));
}

#[test]
fn a_growth_is_an_empty_round_after_which_updates_and_pay_are_larger() {
    let mut f = Federation::new(&growing(rules(4)));
    f.round(&ALL);
    let with_size = |f: &Federation, bytes| {
        f.examine(&f.receipt_with(0, |receipt| receipt.result.update.size_bytes = bytes))
    };
    assert_eq!(with_size(&f, 1001), Err(RefusalReason::UpdateSize { bytes: 1001, max: 1000 }));
    assert!(f.amend(&growth(1)).contains(&LedgerEvent::ModelGrown { round: 1, size: 1 }));
    let closed = f.ledger.rounds().closed(1).unwrap();
    assert!(closed.grows && closed.updates.is_empty());
    assert_eq!([1, 2, 3].map(|round| f.plan(round).size), [0, 1, 1]);
    assert_eq!(f.ledger.trainer(Seat(0)).requested_batches, 0, "it was for the smaller model");
    assert!(with_size(&f, 2000).is_ok() && with_size(&f, 2001).is_err());
    f.round(&ALL);
    assert_eq!(f.total(0), 1000 + 2000);
}

#[test]
fn the_model_grows_by_one_size_and_only_while_it_trains() {
    let mut f = Federation::new(&growing(rules(4)));
    f.train_to(4, &ALL);
    assert!(f.objection(&growth(2)).contains("the model size is 2"));
    for other in [rollback(4), Amendment { total_batches: Some(1), ..Amendment::default() }] {
        assert!(f.objection(&Amendment { model_size: Some(1), ..other }).contains("cannot grow"));
    }
    f.amend(&growth(1));
    assert!(f.objection(&growth(0)).contains("the model size is 0"));
    f.amend(&growth(2));
    assert!(f.objection(&growth(3)).contains("the model size is 3"));
}

#[test]
fn a_rollback_restores_the_model_size_of_its_restore_point() {
    let mut f = Federation::new(&growing(rules(4)));
    f.train_to(5, &ALL);
    f.amend(&growth(1));
    f.train_to(9, &ALL);
    for (target, size) in [(4, 0), (8, 1), (0, 0)] {
        let events = f.amend(&rollback(target));
        assert!(!events.iter().any(|event| matches!(event, LedgerEvent::ModelGrown { .. })));
        assert_eq!((f.ledger.charter().model_size, f.plan(f.open()).size), (size, size));
    }
}
