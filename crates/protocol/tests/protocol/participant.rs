//! An honest node's timers and draws, against a scripted ledger.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::Hash;
use neuroshard_protocol::participant::{Inventory, Orders, Participant, StoredUpdate, UpdateKey};
use neuroshard_protocol::{BlobRef, Payload, Rules, Window};

use crate::audits::{buy, replays};
use crate::federation::{ALL, Federation, key, rules};
use crate::probation::{NEWCOMER, with_newcomer};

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
    let (mut f, mut node) = (Federation::new(&rules(4)), Node::new());
    node.watch(&mut f, &[0, 1, 2], 0, 100);
    node.watch(&mut f, &[3], 100, 150);
    node.watch(&mut f, &[0, 1, 2], 150, 250);
    assert_eq!(node.states_at(&f, 250, &f.late(0).1), Some(150 + 2 * 150 + 5));
    f.close();
    f.each(&ALL, Federation::receipt);
    assert_eq!(node.states_at(&f, 500, &f.late(0).1), None);
}

#[test]
fn an_unknown_member_stretches_a_round_by_a_bounded_factor_and_a_newcomer_hardly() {
    for (straggler, wait) in [(3, 4 * 100), (NEWCOMER, 100 / 2)] {
        let (mut f, mut node) = (with_newcomer(), Node::new());
        f.block([replays(&f, straggler, 3)]);
        node.watch(&mut f, &ALL[..straggler], 0, 100);
        assert_eq!(node.states_at(&f, 100, &f.late(0).1), Some(100 + wait + 10));
    }
}

#[test]
fn an_outage_is_not_waited_for_again() {
    let (mut f, mut node) = (Federation::new(&rules(4)), Node::new());
    node.watch(&mut f, &ALL, 0, 10);
    node.watch(&mut f, &ALL, 10, 86_400);
    node.watch(&mut f, &[0, 1, 2], 86_400, 86_410);
    assert_eq!(node.states_at(&f, 86_410, &f.late(0).1), Some(86_400 + 2 * 45 + 5));
}

#[test]
fn a_tick_is_stated_a_full_tick_after_the_last_and_only_if_needed() {
    let (mut f, mut node) = (Federation::new(&rules(4)), Node::new());
    let tick = |epoch| Payload::Tick { window: Window::Draw, epoch };
    assert_eq!(node.states_at(&f, 0, &tick(0)), None);
    f.train_to(2, &ALL);
    assert_eq!(node.states_at(&f, 1000, &tick(0)), Some(1000));
    f.tick(Window::Draw, 1);
    assert_eq!(node.states_at(&f, 1001, &tick(1)), Some(1005));
}

/// On a slow link the last update arrives after the draw window, and its author can arrange that.
#[test]
fn a_draw_does_not_wait_for_the_history() {
    let (mut f, mut node) =
        (Federation::new(&Rules { audit_percent: 100, ..rules(2) }), Node::new());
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
    let (mut f, mut node) = (Federation::new(&rules(4)), Node::new());
    f.train_to(2, &ALL);
    f.block([buy(1, f.span(0, 0)), buy(0, f.span(1, 0))]);
    let id = f.challenge(1, f.span(0, 0), 1);
    f.train_to(12, &ALL);
    f.pass(Window::Draw);
    let valid = |key: &UpdateKey| (*key, StoredUpdate::Valid([].into()));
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

/// The first receipt may still reach the ledger, and then nobody else would have its bytes.
#[test]
fn an_own_update_is_kept_after_a_restarted_trainer_has_replaced_it() {
    let (f, mut node) = (Federation::new(&rules(4)), Node::new());
    let blob = BlobRef { hash: Hash([1; 32]), size_bytes: 1 };
    let [own, other] = [0, 1].map(|i| UpdateKey { round: 0, author: key(i).public_key(), blob });
    let updates = [own, other].map(|key| (key, StoredUpdate::Valid([].into()))).into();
    let orders =
        node.0.step(Duration::ZERO, &f.ledger, &Inventory { updates, ..Inventory::default() });
    assert_eq!(orders.drop_updates, [other]);
}

/// The inventory with the published updates of `members`.
fn holding(f: &Federation, members: &[usize], stored: &StoredUpdate) -> Inventory {
    let key = |id| UpdateKey::new(id, &f.ledger.pending()[&id].receipt);
    let updates = members.iter().map(|&member| (key(f.id(member)), stored.clone())).collect();
    Inventory { updates, ..Inventory::default() }
}

#[test]
fn an_update_that_is_known_to_be_malformed_is_not_waited_for() {
    let (mut f, mut node) = (Federation::new(&rules(4)), Node::new());
    node.watch(&mut f, &[0, 1, 2], 0, 100);
    f.each(&[3], Federation::receipt);
    let mut is_late = |stored| {
        let orders = node.0.step(Duration::from_secs(101), &f.ledger, &holding(&f, &[3], &stored));
        orders.statements.contains(&f.late(0).1)
    };
    assert!(!is_late(StoredUpdate::Valid([].into())));
    assert!(is_late(StoredUpdate::Invalid));
}

#[test]
fn a_large_federation_batches_held_statements_for_a_bounded_time() {
    let rules = Rules { max_members: 64, ..rules(64) };
    let (mut f, mut node) = (Federation::new(&rules), Node::new());
    f.each(&[0, 1, 2, 3], Federation::receipt);
    let mut stated = |second, members: &[usize]| {
        let inventory = holding(&f, members, &StoredUpdate::Valid([].into()));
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
