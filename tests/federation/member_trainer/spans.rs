//! When a trainer begins, extends and abandons its spans.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::Hash;
use neuroshard_diloco::spool::TrainerMonitor;
use neuroshard_protocol::participant::AuditOrder;
use neuroshard_protocol::{AuditFinding, UpdateReceipt};
use rustix::process::Signal;

use crate::member_trainer::{ADAMW, GROWING, MUON, Member, OVERLAP, THREE_BATCHES, refused, stop};

#[test]
fn spans_are_rank_independent_and_replay_reproduces_them() {
    let overlapping =
        [OVERLAP, &[MUON, THREE_BATCHES, "codec.kind=int2", "parallel.shards=4"]].concat();
    let growing = [OVERLAP, &[GROWING, ADAMW, THREE_BATCHES, "parallel.shards=4"]].concat();
    for (sets, grows, starts) in [
        (overlapping, false, &[0, 0, 0, 0, 4, 4, 4, 4][..]),
        (growing, true, &[0, 0, 0, 0, 4, 6, 6]),
    ] {
        let last_four_rounds = |member: &mut Member| {
            member.round(1);
            if grows {
                member.grow()
            } else {
                member.round(1)
            }
            member.round(2);
        };
        let mut alone = Member::new(&sets);
        let trainer = alone.start_ranks(1, &[]);
        alone.round(4);
        last_four_rounds(&mut alone);
        drop(trainer);
        assert_eq!(alone.span_starts(), starts);
        assert!(alone.receipts.iter().all(|it| u64::from(it.batches) == 1 + it.round % 3));
        assert_eq!(alone.model.dims() != alone.setup.format().dims(0), grows);

        let mut many = alone.twin();
        let trainer = many.start_processes(2, &["parallel.stages=2"]);
        many.round(3);
        let last = many.update();
        assert_eq!(stop(trainer, Signal::TERM), [Some(85); 2]);
        many.close_quietly(Some(last));
        many.take_snapshot();
        many.order(|_| ());
        let trainer = many.start_ranks(4, &["parallel.zero=3"]);
        last_four_rounds(&mut many);
        assert_eq!(stop(trainer, Signal::USR1), [Some(85)]);
        let results = |member: &Member| {
            member.receipts.iter().map(|receipt| receipt.result.clone()).collect::<Vec<_>>()
        };
        assert_eq!(results(&many), results(&alone), "{sets:?}");
        many.assert_correct(&["--ranks", "2", "--set", "parallel.zero=2"]);
    }
}

#[test]
fn a_kill_at_any_moment_loses_only_the_open_round() {
    let mut member = Member::new(&[OVERLAP, &[THREE_BATCHES]].concat());
    for delay_ms in [0, 1, 3, 6, 12, 25] {
        let trainer = member.start_ranks(1, &[]);
        member.round(1);
        sleep(Duration::from_millis(delay_ms));
        stop(trainer, Signal::KILL);
        if let Some(update) = member.spooled() {
            member.close(Some(update));
        }
    }
    assert_eq!(member.receipts.len() as u64, member.model.next());
    member.assert_correct(&[]);
}

#[test]
fn a_round_that_closes_without_the_trainer_ends_its_span() {
    let mut member = Member::new(&["outer.overlap_steps=2", "federation.span_steps=300"]);
    let trainer = member.start_ranks(2, &[]);
    member.round(2);
    // By now it has begun the next round on top of this one.
    member.update();
    member.close(None);
    member.round(2);
    member.wait_for_words("its update did not count");
    // It falls far behind, and the node prunes the rounds that it has missed.
    member.update();
    for _ in 0..6 {
        member.close_quietly(None);
    }
    member.take_snapshot();
    let history = member.spool.history().clone();
    for round in 5..11 {
        history.remove_round(round).unwrap();
    }
    member.order(|_| ());
    member.round(2);
    drop(trainer);
    assert_eq!(member.span_starts(), [0, 0, 3, 3, 11, 11]);
    member.assert_correct(&[]);
}

#[test]
fn a_successor_leaves_a_published_receipt_alone() {
    let mut member = Member::new(&[]);
    let trainer = member.start_ranks(1, &[]);
    member.round(1);
    let update = member.update();
    stop(trainer, Signal::KILL);
    member.order(|order| order.published = Some(update.receipt.clone()));
    let mut command = member.command(&[]);
    command.args(["--idle", "1"]);
    assert_eq!(member.start(command).0.wait().unwrap().code(), Some(85));
    member.wait_for_words("idle");
    assert_eq!(member.spooled().as_ref(), Some(&update));
    let _trainer = member.start_ranks(1, &[]);
    member.close(Some(update));
    member.round(2);
    assert_eq!(member.span_starts(), [0, 0, 2, 2]);
}

#[test]
fn a_trainer_with_a_wrong_outer_state_reloads_and_replaces_its_receipt() {
    let mut member = Member::new(&[]);
    let mut wrong = member.twin();
    let trainer = member.start_ranks(1, &[]);
    let first = member.update();
    drop(trainer);
    member.close(Some(first));
    // The next trainer starts from a snapshot that is well-formed but wrong.
    wrong.close(None);
    member.take_snapshot();
    member.write_snapshot(&wrong.model);
    member.order(|order| order.supported_states.clear());
    let _trainer = member.start_ranks(2, &[]);
    assert_eq!(member.update().receipt.outer_state, wrong.model.hash());
    member.take_snapshot();
    member.order(|_| ());
    let is_right = |receipt: &UpdateReceipt| receipt.outer_state == member.model.hash();
    member.wait("a new receipt", || member.spool.receipt().unwrap().filter(is_right));
    member.wait_for_words("reloading");
    member.round(2);
    assert_eq!(member.span_starts(), [0, 1, 1]);
}

/// With f = 0, any member's receipt supports a state.
#[test]
fn a_false_supported_state_costs_one_reload_per_round_and_not_the_span() {
    let mut member = Member::new(OVERLAP);
    let contradict = |member: &Member| {
        member.order(|order| order.supported_states = [Hash([9; 32])].into());
    };
    contradict(&member);
    let _trainer = member.start_ranks(2, &[]);
    for reloads in 1..=3 {
        let update = member.update();
        member.wait("a reload", || (member.count_words("reloading") >= reloads).then_some(()));
        sleep(Duration::from_millis(100));
        assert_eq!(member.count_words("reloading"), reloads);
        member.close_quietly(Some(update));
        contradict(&member);
    }
    assert_eq!(member.span_starts(), [0; 3]);
}

#[test]
fn a_trainer_and_an_auditor_follow_a_rollback_to_a_smaller_model() {
    let mut member = Member::new(&[OVERLAP, &[GROWING]].concat());
    let trainer = member.start_ranks(2, &[]);
    member.round(1);
    let small = member.model.clone();
    member.grow();
    member.round(2);
    member.update();
    member.roll_back(&small);
    member.round(2);
    drop(trainer);
    assert_eq!(member.span_starts(), [0, 2, 2, 5, 5]);
    assert_eq!(member.receipts[3].outer_state, small.hash());
    member.assert_correct(&[]);
}

#[test]
fn a_trainer_audits_between_spans_and_after_the_end_of_the_run() {
    let mut member = Member::new(&["federation.draw_window_s=1"]);
    let mut trainer = member.start_ranks(1, &[]);
    let testimony = |member: &Member, index: usize, orders: &[AuditOrder]| {
        member.spool.testimony(&orders[index].span).unwrap().map(|testimony| testimony.finding)
    };
    member.round(5);
    member.update();
    let mut monitor = TrainerMonitor::default();
    let mut is_training = |member: &Member| monitor.poll(&member.spool, Instant::now()).unwrap();
    member.wait("the announcement", || is_training(&member).then_some(()));
    let orders = member.order_audits();
    member.spool.write_audit_orders(&orders[..1]).unwrap();
    member.round(1);
    member.update();
    assert_eq!(testimony(&member, 0, &orders), None, "an audit has interrupted the span");
    member.round(1);
    let last = member.update();
    assert_eq!(member.wait("an audit", || testimony(&member, 0, &orders)), AuditFinding::Correct);
    member.wait("the announcement", || (!is_training(&member)).then_some(()));
    member.close(Some(last));
    member.round(1);
    assert_eq!(member.span_starts()[4..], [4, 4, 4, 4, 8]);
    let orders = member.order_audits();
    member.order(|order| (order.is_finished, order.assignments) = (true, [].into()));
    assert_eq!(member.wait("the end", || trainer[0].0.try_wait().unwrap()).code(), Some(0));
    assert_eq!(
        [1, 2].map(|index| testimony(&member, index, &orders)),
        [const { Some(AuditFinding::Correct) }; 2]
    );
}

#[test]
fn a_trainer_waits_while_spans_are_refused_and_says_why_once() {
    let mut member = Member::new(OVERLAP);
    member.order(|order| order.span_refusal = Some("it owes a move".into()));
    let _trainer = member.start_ranks(2, &[]);
    member.wait_for_words("it owes a move");
    sleep(Duration::from_millis(200));
    assert!(member.spooled().is_none());
    assert_eq!(member.count_words("it owes a move"), 1);
    member.order(|_| ());
    member.round(1);
    member.update();
    member.order(|order| {
        order.span_refusal = Some("it was slashed".into());
        order.assignments.clear();
    });
    member.wait_for_words("it was slashed");
    let mut monitor = TrainerMonitor::default();
    member.wait("the announcement", || {
        let is_training = monitor.poll(&member.spool, Instant::now()).unwrap();
        (monitor.is_alive() && !is_training).then_some(())
    });
    // The reinstatement closes the round.
    member.close(None);
    member.round(1);
    assert_eq!(member.span_starts(), [0, 2]);
}

/// The ledger refuses that receipt until the move is made, and moves are made between spans.
#[test]
fn a_span_ends_if_a_move_becomes_due_before_its_first_receipt() {
    let mut member = Member::new(OVERLAP);
    let _trainer = member.start_ranks(2, &[]);
    member.update();
    member.order(|order| order.span_refusal = Some("it owes a move".into()));
    // The trainer reports a refusal only between spans.
    member.wait_for_words("it owes a move");
    member.order(|_| ());
    member.round(2);
    assert_eq!(member.span_starts(), [0, 1]);
}

#[test]
fn a_fast_trainer_keeps_to_its_grant_and_requests_more() {
    let member = Member::new(&["federation.round_s=3000"]);
    let _trainer = member.start_ranks(1, &[]);
    let UpdateReceipt { batches, requested_batches, .. } = member.update().receipt;
    assert!(batches == 1 && requested_batches > 2, "{batches}, {requested_batches}");
}

#[test]
fn a_trainer_exits_when_its_membership_ends() {
    let member = Member::new(&[]);
    let mut trainer = member.start_ranks(2, &[]);
    member.update();
    member.spool.end_membership().unwrap();
    assert_eq!(member.wait("the end", || trainer[0].0.try_wait().unwrap()).code(), Some(0));
}

#[test]
fn a_member_cannot_override_settings_that_affect_results() {
    let member = Member::new(&[]);
    refused(member.command(&["optim.lr=0.5"]), "optim.lr was");
    let _trainer = member.start_ranks(1, &[]);
    member.wait_for_words("training for");
    refused(member.command(&[]), "is its trainer; stop that one first");
}

#[test]
fn a_trainer_waits_until_its_node_starts_for_the_first_time() {
    let member = Member::new(&[]);
    let file = member.dir().join("genesis.toml");
    let away = member.dir().join("later.toml");
    fs::rename(&file, &away).unwrap();
    let count = || member.count_words("waiting for the node");
    let trainer = member.start_ranks(1, &[]);
    member.wait("a line", || (count() == 1).then_some(()));
    assert_eq!(stop(trainer, Signal::TERM), [Some(85)]);
    // Only one of the processes prints it.
    let _trainer = member.start_processes(2, &[]);
    member.wait("another line", || (count() == 2).then_some(()));
    fs::rename(&away, &file).unwrap();
    member.update();
    assert_eq!(count(), 2);
}

#[test]
fn a_round_that_is_half_done_at_its_close_is_published_late_and_replayed() {
    let mut member = Member::new(&["outer.inner_steps=60", "federation.span_steps=60"]);
    let trainer = member.start_ranks(1, &[]);
    member.round(1);
    // The close must fall into the second half of a round, which may take several attempts.
    let late = (0..50).find_map(|_| {
        let timely = member.update();
        let computed = Duration::from_millis(timely.work.computed_ms);
        member.close(Some(timely));
        let round = member.model.next();
        sleep(computed * 3 / 4);
        member.close_quietly(None);
        member.order(|order| {
            order.accepts_late = true;
            order.assignments.clear();
        });
        sleep(computed * 2);
        let is_late = member.count_words(&format!("{round}: late")) > 0;
        let update = member.spooled_for(round).filter(|_| is_late);
        member.order(|_| ());
        update
    });
    drop(trainer);
    member.close(Some(late.expect("no update was late")));
    assert_eq!(member.late.len(), 1);
    member.assert_correct(&[]);
}
