//! Coded outer steps: how a host's node produces them, and how a volunteer's node follows them.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_protocol::participant::{
    Inventory, Orders, OuterOrder, Participant, StoredUpdate, UpdateKey,
};
use neuroshard_protocol::{BlobRef, CodeKind, Grant, Payload, PlaceApplication, Window};

use crate::federation::{Federation, grant, hash, key, rules_with, snapshot, state};
use crate::ledger::amendment;

const HOST: usize = 0;

/// Round 1 of `invited` founders. The volunteer is the member with the number `invited`.
fn with_volunteer(invited: usize) -> Federation {
    let mut grants = vec![grant(1, 1); invited];
    grants[HOST] = Grant { places: 1, ..grant(1, 1) };
    let mut rules = rules_with(&grants);
    rules.max_members = 32;
    let mut f = Federation::new(&rules);
    f.keys = (0..=invited).map(key).collect();
    f.variants.push(0);
    let application = PlaceApplication::new(&key(invited), rules.federation, f.id(HOST));
    let admit = [(0, (application, CodeKind::Public))].into();
    f.block([(HOST, Payload::Host { round: 0, admit, dismiss: [].into() })]);
    f.round(&Vec::from_iter(0..invited));
    f
}

/// A node whose downloads and background work take no time.
struct Node {
    participant: Participant,
    inventory: Inventory,
    now: Duration,
    /// Whether the steps that it gets are false.
    is_deceived: bool,
    /// The rounds before this one have no step at its host.
    first_step: u64,
    /// What it was ordered to do.
    updates: usize,
    steps: Vec<u64>,
    snapshots: Vec<u64>,
    work: Vec<OuterOrder>,
}

impl Node {
    fn new(member: usize) -> Self {
        Self {
            participant: Participant::new(Arc::new(key(member))),
            inventory: Inventory::default(),
            now: Duration::ZERO,
            is_deceived: false,
            first_step: 0,
            updates: 0,
            steps: Vec::new(),
            snapshots: Vec::new(),
            work: Vec::new(),
        }
    }

    /// Follows its orders until they change nothing, and returns the last.
    fn settle(&mut self, f: &Federation) -> Orders {
        for _ in 0..100 {
            let before = self.inventory.clone();
            let orders = self.participant.step(self.now, &f.ledger, &self.inventory);
            self.transfer(&orders);
            if let Some(order) = &orders.outer {
                self.compute(f, order);
            }
            if self.inventory == before {
                return orders;
            }
        }
        panic!("the orders never settle");
    }

    fn transfer(&mut self, orders: &Orders) {
        let inventory = &mut self.inventory;
        inventory.updates.retain(|key, _| !orders.drop_updates.contains(key));
        inventory.snapshots.retain(|round, _| !orders.drop_snapshots.contains(round));
        inventory.steps.retain(|round, _| !orders.drop_steps.contains(round));
        self.updates += orders.fetch_updates.len();
        let valid = |key: &UpdateKey| (*key, StoredUpdate::Valid);
        inventory.updates.extend(orders.fetch_updates.iter().map(valid));
        self.snapshots.extend(orders.fetch_snapshots.keys());
        inventory.snapshots.extend(&orders.fetch_snapshots);
        match orders.fetch_step.map(|order| order.round) {
            Some(round) if round < self.first_step => inventory.lost_step = Some(round),
            Some(round) => {
                self.steps.push(round);
                inventory.steps.insert(round, step(round));
            }
            None => {}
        }
    }

    fn compute(&mut self, f: &Federation, order: &OuterOrder) {
        self.work.push(order.clone());
        let true_state = |round: u64| (round, f.ledger.agreed_state(round).unwrap_or(state(round)));
        let inventory = &mut self.inventory;
        inventory.working_state = None;
        match order {
            OuterOrder::Load(rounds) => {
                inventory.states = rounds.iter().copied().map(true_state).collect();
            }
            OuterOrder::Apply(rounds) if self.is_deceived => {
                inventory.states.insert(rounds.end, hash(999));
            }
            OuterOrder::Apply(rounds) => {
                let end = rounds.end;
                inventory.states.extend(rounds.clone().map(|round| true_state(round + 1)));
                inventory.steps.insert(end - 1, step(end - 1));
                match f.ledger.rounds().is_snapshot_due(end) {
                    true => _ = inventory.snapshots.insert(end, snapshot(end)),
                    false => inventory.working_state = Some(end),
                }
            }
        }
    }

    /// Keeps up while the founders train until `open` is the open round.
    fn follow(&mut self, f: &mut Federation, open: u64) -> Orders {
        let mut orders = self.settle(f);
        while f.open() < open {
            f.round(&f.validators());
            orders = self.settle(f);
        }
        orders
    }
}

fn step(round: u64) -> BlobRef {
    BlobRef { hash: hash(1000 + round), size_bytes: 1 }
}

#[test]
fn a_volunteer_fetches_one_snapshot_one_step_per_round_and_no_update() {
    for invited in [4, 24] {
        let mut f = with_volunteer(invited);
        f.train_to(9, &f.validators());
        let mut node = Node::new(invited);
        node.follow(&mut f, 18);
        f.each(&f.validators(), Federation::receipt);
        let orders = node.settle(&f);
        assert_eq!((node.updates, node.snapshots), (0, vec![8]));
        assert_eq!(node.steps, Vec::from_iter(8..18));
        // It keeps only its newest weights, and the steps since.
        assert_eq!(Vec::from_iter(node.inventory.snapshots.into_keys()), [16]);
        assert_eq!(Vec::from_iter(node.inventory.steps.into_keys()), [16, 17]);
        assert_eq!((orders.training.unwrap().snapshot, orders.history), (16, vec![16, 17]));
    }
}

#[test]
fn a_volunteer_fetches_a_snapshot_again_after_a_lost_step_a_rollback_and_a_long_absence() {
    let mut f = with_volunteer(4);
    let mut node = Node::new(4);
    node.follow(&mut f, 6);
    node.first_step = 8;
    // Until there is a later snapshot, it keeps its weights and asks again.
    let orders = node.follow(&mut f, 7);
    assert_eq!((orders.training.unwrap().snapshot, orders.fetch_step.unwrap().round), (4, 6));
    node.follow(&mut f, 13);
    assert_eq!(node.snapshots, [8]);

    f.amend(&amendment(|it| it.rollback = Some(8)));
    assert_eq!(node.settle(&f).training.unwrap().snapshot, 14);
    assert_eq!(node.snapshots, [8, 14]);

    // It catches up by steps as long as they are the smaller download.
    for (open, snapshots) in [(28, &[8, 14][..]), (48, &[8, 14, 48])] {
        f.train_to(open, &f.validators());
        assert_eq!(node.settle(&f).training.unwrap().snapshot, open);
        assert_eq!(node.snapshots, snapshots);
    }
}

#[test]
fn false_steps_cost_a_snapshot_and_then_ever_longer_pauses() {
    let mut f = with_volunteer(4);
    let mut node = Node::new(4);
    node.is_deceived = true;
    assert_eq!(node.follow(&mut f, 4).paused_until, None);
    assert_eq!(node.snapshots, [4]);
    for (open, minutes) in [(8, 1), (12, 3), (16, 7)] {
        let orders = node.follow(&mut f, open);
        let until = node.now + Duration::from_secs(60 * minutes);
        assert_eq!((orders.paused_until, orders.wake_at), (Some(until), Some(until)));
        assert!(orders.training.is_none() && node.inventory.blobs().next().is_none());
        node.now = until;
    }

    // Steps that lead to an agreed state restore its trust.
    node.is_deceived = false;
    node.follow(&mut f, 20);
    node.is_deceived = true;
    assert_eq!(node.follow(&mut f, 24).paused_until, None);
    assert_eq!(node.snapshots, [4, 8, 12, 16, 24]);
}

#[test]
fn a_host_applies_each_round_once_and_other_members_wait_for_the_snapshot() {
    let work = |member| {
        let mut node = Node::new(member);
        node.follow(&mut with_volunteer(4), 6);
        (node.work.split_off(1), node.inventory.steps.len())
    };
    assert_eq!(work(HOST), (Vec::from_iter((0..6).map(|n| OuterOrder::Apply(n..n + 1))), 6));
    assert_eq!(work(1), (vec![OuterOrder::Apply(0..4)], 0));
}

#[test]
fn a_restarted_host_keeps_its_steps_and_computes_a_lost_one_again() {
    let mut f = with_volunteer(4);
    let mut node = Node::new(HOST);
    node.follow(&mut f, 15);
    f.pass(Window::Draw);
    let orders = node.settle(&f);
    assert_eq!(Vec::from_iter(node.inventory.steps.keys().copied()), Vec::from_iter(8..15));
    let is_lost = |round| orders.has_lost_step(round, &node.inventory);
    assert_eq!([7, 8, 15].map(is_lost), [true, false, false]);

    node.inventory.states.clear();
    node.work.clear();
    node.settle(&f);
    assert_eq!(node.work, [OuterOrder::Load(vec![12]), OuterOrder::Apply(12..15)]);

    node.inventory.steps.remove(&13);
    node.work.clear();
    node.settle(&f);
    assert_eq!(node.work[1..], [OuterOrder::Apply(12..14), OuterOrder::Apply(14..15)]);
}
