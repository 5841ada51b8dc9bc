//! An honest node's timers and draws, against a scripted ledger.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::Hash;
use neuroshard_protocol::participant::{
    Inventory, Orders, OuterOrder, Participant, StoredUpdate, UpdateKey,
};
use neuroshard_protocol::{Amendment, BlobRef, Payload, Window};

use crate::federation::{ALL, Federation, grant, hash, key, rules, rules_with, snapshot, state};
use crate::ledger::{amendment, audited, growing};

/// Member 0's node, which has no files.
struct Node(Participant);

impl Node {
    fn new() -> Self {
        Self(Participant::new(Arc::new(key(0))))
    }

    fn step(&mut self, f: &Federation, seconds: u64) -> Orders {
        self.0.step(Duration::from_secs(seconds), &f.ledger, &Inventory::default())
    }

    /// The second, from `now` on, in which it first makes this statement.
    fn states_at(&mut self, f: &Federation, now: u64, payload: &Payload) -> Option<u64> {
        (now..now + 1000).find(|&second| self.step(f, second).statements.contains(payload))
    }

    /// Watches `members` deliver in the open round, from `start` to `end`.
    fn watch(&mut self, f: &mut Federation, members: &[usize], start: u64, end: u64) {
        self.step(f, start);
        f.each(members, Federation::receipt);
        f.each(&ALL, Federation::held);
        self.step(f, end);
    }
}

#[test]
fn a_straggler_gets_twice_its_own_time_and_receipts_without_bytes_start_no_clock() {
    let mut f = Federation::new(&rules(4));
    let mut node = Node::new();
    node.watch(&mut f, &[0, 1, 2], 0, 100);
    node.watch(&mut f, &[3], 100, 150);
    node.watch(&mut f, &[0, 1, 2], 150, 250);
    assert_eq!(node.states_at(&f, 250, &f.late(0).1), Some(150 + 2 * 150 + 5));
    f.close();
    f.each(&ALL, Federation::receipt);
    assert_eq!(node.states_at(&f, 500, &f.late(0).1), None);
}

#[test]
fn an_unknown_member_delays_a_round_by_a_bounded_factor() {
    let mut f = Federation::new(&rules(4));
    let mut node = Node::new();
    node.watch(&mut f, &[0, 1, 2], 0, 100);
    assert_eq!(node.states_at(&f, 100, &f.late(0).1), Some(100 + 4 * 100 + 10));
}

#[test]
fn the_usual_time_of_a_round_counts_by_weight() {
    // The slow member 2 has most of the votes, but less than a third of the weight.
    let grants = [grant(1, 3), grant(1, 3), grant(9, 1), grant(1, 1)];
    let mut f = Federation::new(&rules_with(&grants));
    let mut node = Node::new();
    node.watch(&mut f, &[0, 1], 0, 10);
    node.watch(&mut f, &[2], 10, 40);
    assert_eq!(node.states_at(&f, 40, &f.late(0).1), Some(10 + 4 * 10 + 10));
}

#[test]
fn a_round_that_an_amendment_has_ended_does_not_reset_the_measured_times() {
    let mut f = Federation::new(&rules(4));
    let mut node = Node::new();
    node.watch(&mut f, &ALL, 0, 100);
    f.amend(&amendment(|it| it.audit_percent = Some(5)));
    node.watch(&mut f, &[0, 1, 2], 100, 200);
    assert_eq!(node.states_at(&f, 200, &f.late(0).1), Some(100 + 2 * 100 + 5));
}

#[test]
fn an_outage_is_not_waited_for_again() {
    let mut f = Federation::new(&rules(4));
    let mut node = Node::new();
    node.watch(&mut f, &ALL, 0, 10);
    node.watch(&mut f, &ALL, 10, 86_400);
    node.watch(&mut f, &[0, 1, 2], 86_400, 86_410);
    assert_eq!(node.states_at(&f, 86_410, &f.late(0).1), Some(86_400 + 2 * 45 + 5));
}

#[test]
fn a_tick_is_stated_a_full_tick_after_the_last_and_only_if_needed() {
    let mut f = Federation::new(&rules(4));
    let mut node = Node::new();
    let tick = |ticks| Payload::Tick { window: Window::Draw, ticks };
    assert_eq!(node.states_at(&f, 0, &tick(0)), None);
    f.train_to(2, &ALL);
    assert_eq!(node.states_at(&f, 1000, &tick(0)), Some(1000));
    f.tick(Window::Draw, 1);
    assert_eq!(node.states_at(&f, 1001, &tick(1)), Some(1005));
}

/// On a slow link the last update arrives after the draw window, and its author can arrange that.
#[test]
fn a_draw_does_not_wait_for_the_history() {
    let mut f = Federation::new(&audited(2));
    let mut node = Node::new();
    f.train_to(2, &[0, 1]);
    let draw = f.lottery_draw(0, f.span(1, 0)).unwrap();
    assert!(node.step(&f, 0).statements.contains(&draw.1));
    f.block([draw]);
    f.train_to(12, &[0, 1]);
    f.pass(Window::Draw);
    let orders = node.step(&f, 1);
    assert!(orders.audits.is_empty() && orders.fetch_updates.iter().any(|key| key.round == 0));
}

#[test]
fn a_party_gets_the_history_then_moves_once_and_every_validator_checks_the_proof() {
    let mut f = Federation::with_draws(&audited(4), &[(1, 0, 0), (0, 1, 0)]);
    let mut node = Node::new();
    f.train_to(2, &ALL);
    f.block([f.draw(1, f.span(0, 0)), f.draw(0, f.span(1, 0))]);
    let id = f.challenge(1, f.span(0, 0), 1);
    f.train_to(12, &[1, 2, 3]);
    f.pass(Window::Draw);
    let valid = |key: &UpdateKey| (*key, StoredUpdate::Valid);
    let updates = node.step(&f, 0).fetch_updates.iter().map(valid).collect();
    let mut inventory = Inventory { updates, ..Inventory::default() };
    let mut step = |f: &Federation, inventory: &Inventory| {
        let orders = node.0.step(Duration::ZERO, &f.ledger, inventory);
        (Vec::from_iter(orders.audits.iter().map(|it| it.dispute.clone())), orders)
    };
    while let Some((mover, payload)) = f.next_move(&id) {
        let Payload::Move(next) = &payload else { panic!("no move") };
        if mover == 0 {
            // The inventory still has the last move.
            assert_eq!(step(&f, &inventory).0, [f.ledger.transcript(&id), None]);
            inventory.moves.insert(id, next.clone());
        }
        let (audits, orders) = step(&f, &inventory);
        assert_eq!((audits, orders.statements.contains(&payload)), (vec![None], mover == 0));
        f.block([(mover, payload)]);
    }
    let proof = step(&f, &inventory).1.proofs[0].proof;
    inventory.verdicts.insert((id, proof), false);
    let (_, orders) = step(&f, &inventory);
    assert!(orders.proofs.is_empty() && orders.statements.contains(&f.verdict(0, &id).unwrap().1));
}

/// The authors and first rounds of the spans that member 0's node draws, if a replay takes this
/// share of the audit window.
fn draws(f: &Federation, percent: u64) -> Vec<(usize, u64)> {
    let batch_time = Some(Duration::from_millis(40_000 * percent / 100 / 4));
    let inventory = Inventory { batch_time, ..Inventory::default() };
    let orders = Node::new().0.step(Duration::ZERO, &f.ledger, &inventory);
    let drawn = |payload: &Payload| match payload {
        Payload::Draw { span, .. } => Some((f.number(span.author), span.first)),
        _ => None,
    };
    orders.statements.iter().filter_map(drawn).collect()
}

#[test]
fn a_node_posts_no_draw_that_it_cannot_replay_twice_in_one_audit_window() {
    let mut f = Federation::new(&audited(2));
    f.train_to(4, &[0, 1]);
    assert_eq!([25, 26, 51].map(|percent| draws(&f, percent).len()), [2, 1, 0]);
    f.block([f.draw(0, f.span(1, 0))]);
    assert_eq!([25, 26].map(|percent| draws(&f, percent)), [vec![(1, 2)], vec![]]);
}

#[test]
fn a_span_from_before_a_growth_costs_an_auditor_only_the_time_of_its_own_size() {
    let mut f = Federation::new(&growing(audited(2)));
    f.train_to(2, &[0, 1]);
    f.amend(&amendment(|it| it.model_size = Some(1)));
    assert_eq!([100, 101].map(|percent| draws(&f, percent).len()), [1, 0]);
}

#[test]
fn draws_that_the_ledger_refuses_leave_a_nodes_time_for_others() {
    let mut f = Federation::with_draws(&audited(3), &[(0, 2, 0), (0, 2, 2), (0, 1, 4)]);
    f.variants[2] = 1;
    f.train_to(4, &[0, 2]);
    f.train_to(6, &[0, 1]);
    f.block([f.draw(0, f.span(2, 0))]);
    f.challenge(0, f.span(2, 0), 0);
    assert_eq!(draws(&f, 30), [(1, 4)]);
}

#[test]
fn a_member_without_votes_makes_only_a_trainers_statements() {
    let mut f = Federation::new(&rules_with(&[grant(0, 1), grant(1, 1), grant(1, 1)]));
    f.train_to(2, &[0, 1, 2]);
    f.block([f.receipt(1), f.back(2, &Amendment::removal(f.seat(2)))]);
    let (_, Payload::Receipt(receipt)) = f.receipt(0) else { unreachable!() };
    let inventory = Inventory { receipt: Some(receipt), ..holding(&f, &[1], StoredUpdate::Valid) };
    let mut node = Node::new();
    for second in [0, 1000] {
        let orders = node.0.step(Duration::from_secs(second), &f.ledger, &inventory);
        assert!(orders.statements.contains(&f.receipt(0).1));
        // It does not even try: the ledger would refuse the others.
        assert_eq!(orders.wake_at, Some(Duration::from_secs(second + 30)));
    }
}

#[test]
fn a_trainer_is_told_to_replace_a_receipt_only_once_another_state_is_supported() {
    let mut f = Federation::new(&rules(4));
    f.round(&ALL);
    f.block([f.receipt_with(0, |receipt| receipt.outer_state = hash(1)), f.receipt(1)]);
    let order = |f: &Federation| Node::new().step(f, 0).training.unwrap();
    assert!(order(&f).published.is_some() && order(&f).supported_states.is_empty());
    f.block([f.receipt(2)]);
    assert!(order(&f).published.is_none() && order(&f).supported_states.len() == 1);
    f.block([f.receipt(0)]);
    assert!(order(&f).published.is_some());
}

#[test]
fn only_a_snapshot_shows_that_a_node_has_diverged() {
    let mut f = Federation::new(&rules(4));
    f.train_to(3, &ALL);
    let outer = |f: &Federation, wrong: u64| {
        let states = [(0, state(0)), (wrong, hash(1))].into();
        let snapshots = [(wrong, snapshot(wrong))].into();
        let inventory = Inventory { states, snapshots, ..Inventory::default() };
        Node::new().0.step(Duration::ZERO, &f.ledger, &inventory).outer
    };
    assert_eq!(outer(&f, 2), None);
    f.round(&ALL);
    assert_eq!(outer(&f, 4), Some(OuterOrder::Load(vec![4])));
}

#[test]
fn a_restarted_node_reloads_the_snapshots_that_still_lack_votes() {
    let mut f = Federation::new(&rules(4));
    f.train_to(4, &ALL);
    while f.open() < 12 {
        f.each(&ALL, Federation::receipt);
        f.close();
    }
    let snapshots = [4, 8, 12].map(|round| (round, snapshot(round))).into();
    let mut inventory = Inventory { snapshots, ..Inventory::default() };
    let step = |inventory: &Inventory| Node::new().0.step(Duration::ZERO, &f.ledger, inventory);
    assert_eq!(step(&inventory).outer, Some(OuterOrder::Load(vec![8, 12])));
    inventory.states = [8, 12].map(|round| (round, state(round))).into();
    assert!(step(&inventory).statements.contains(&f.snapshot(0, 8).1));
}

#[test]
fn a_node_that_has_diverged_states_no_later_snapshot() {
    let mut f = Federation::new(&rules(4));
    f.train_to(7, &ALL);
    f.each(&ALL, Federation::receipt);
    f.close();
    for (own, is_stated) in [(state(4), true), (hash(1), false)] {
        let states = [(4, own), (8, state(8))].into();
        let snapshots = [(8, snapshot(8))].into();
        let inventory = Inventory { states, snapshots, ..Inventory::default() };
        let orders = Node::new().0.step(Duration::ZERO, &f.ledger, &inventory);
        assert_eq!(orders.statements.contains(&f.snapshot(0, 8).1), is_stated);
    }
}

#[test]
fn a_suspended_member_gets_no_work_and_is_told_why() {
    let mut f = Federation::new(&rules(4));
    let order = |f: &Federation| Node::new().step(f, 0).training.unwrap();
    assert_eq!((order(&f).assignments.len(), order(&f).span_refusal), (2, None));
    f.block([f.double_vote(1, 0, 1)]);
    assert!(order(&f).assignments.is_empty());
    assert!(order(&f).span_refusal.unwrap().contains("suspended"));
}

/// The first receipt may still reach the ledger, and then nobody else would have its bytes.
#[test]
fn an_own_update_is_kept_after_a_restarted_trainer_has_replaced_it() {
    let f = Federation::new(&rules(4));
    let mut node = Node::new();
    let blob = BlobRef { hash: Hash([1; 32]), size_bytes: 1 };
    let [own, other] = [0, 1].map(|i| UpdateKey { round: 0, author: key(i).public_key(), blob });
    let updates = [own, other].map(|key| (key, StoredUpdate::Valid)).into();
    let orders =
        node.0.step(Duration::ZERO, &f.ledger, &Inventory { updates, ..Inventory::default() });
    assert_eq!(orders.drop_updates, [other]);
}

/// The inventory with the published updates of `members`.
fn holding(f: &Federation, members: &[usize], stored: StoredUpdate) -> Inventory {
    let key = |m| UpdateKey::new(f.id(m), &f.ledger.pending().get(f.seat(m)).unwrap().receipt);
    let updates = members.iter().map(|&member| (key(member), stored)).collect();
    Inventory { updates, ..Inventory::default() }
}

#[test]
fn an_update_that_is_known_to_be_malformed_is_not_waited_for() {
    let mut f = Federation::new(&rules(4));
    let mut node = Node::new();
    node.watch(&mut f, &[0, 1, 2], 0, 100);
    f.each(&[3], Federation::receipt);
    let mut is_late = |stored| {
        let orders = node.0.step(Duration::from_secs(101), &f.ledger, &holding(&f, &[3], stored));
        orders.statements.contains(&f.late(0).1)
    };
    assert!(!is_late(StoredUpdate::Valid));
    assert!(is_late(StoredUpdate::Invalid));
}

#[test]
fn a_large_federation_batches_held_statements_for_a_bounded_time() {
    let mut f = Federation::new(&rules(64));
    let mut node = Node::new();
    f.each(&[0, 1, 2, 3], Federation::receipt);
    let mut stated = |second, members: &[usize]| {
        let inventory = holding(&f, members, StoredUpdate::Valid);
        let orders = node.0.step(Duration::from_secs(second), &f.ledger, &inventory);
        let count = orders.statements.iter().find_map(|payload| match payload {
            Payload::Held { receipts, .. } => Some(receipts.len()),
            _ => None,
        });
        count.ok_or(orders.wake_at.map(|at| at.as_secs()))
    };
    assert_eq!(stated(0, &[0]), Err(Some(7)));
    assert_eq!(stated(6, &[0, 1]), Err(Some(7)));
    assert_eq!(stated(7, &[0, 1]), Ok(2));
    assert_eq!(stated(8, &[0, 1, 2]), Err(Some(15)));
    // Nothing else is on its way.
    assert_eq!(stated(9, &[0, 1, 2, 3]), Ok(2));
}

#[test]
fn overdue_held_statements_are_resent_unchanged() {
    let mut f = Federation::new(&rules(4));
    let mut node = Node::new();
    let mut held_at = |f: &Federation, members: &[usize], seconds| {
        let inventory = holding(f, members, StoredUpdate::Valid);
        let orders = node.0.step(Duration::from_secs(seconds), &f.ledger, &inventory);
        Vec::from_iter(
            orders.statements.into_iter().filter(|it| matches!(it, Payload::Held { .. })),
        )
    };
    f.each(&[1, 2], Federation::receipt);
    let first = [held_at(&f, &[1], 0), held_at(&f, &[1, 2], 1)].concat();
    assert_eq!(first.len(), 2);
    assert_eq!(held_at(&f, &[1, 2], 29), []);
    assert_eq!(held_at(&f, &[1, 2], 31), first);
    assert_eq!(held_at(&f, &[1, 2], 32), []);
}
