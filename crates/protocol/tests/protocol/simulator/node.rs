//! A node: the real [`Participant`], with a virtual disk that follows its orders.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{PeerId, SigningKey};
use neuroshard_protocol::participant::{
    Inventory, Orders, OuterOrder, Participant, ProofOrder, StoredUpdate, UpdateKey,
};
use neuroshard_protocol::{
    Amendment, BlobRef, ClosedRound, Conviction, DisputeId, Doubt, Ledger, ModelHistory, Payload,
    SnapshotRef, SpanId,
};

use super::checks::Checking;
use super::links::{Download, Item};
use super::scenario::{Millis, Scenario, node_key};
use super::trainer::Trainer;
use super::work::Truth;
use crate::bisection;
use crate::random::Random;

/// What a node and its trainer see of the world.
pub struct Context<'a> {
    pub now: Millis,
    pub scenario: &'a Scenario,
    pub truth: &'a mut Truth,
    pub random: &'a mut Random,
}

pub struct Node {
    pub index: usize,
    pub is_honest: bool,
    pub id: PeerId,
    /// The key with which it will replace its current one.
    pub next_id: PeerId,
    generation: u32,
    key: Arc<SigningKey>,
    participant: Participant,
    /// Whether its replica has caught up since it started. Until then it makes no decisions.
    pub is_current: bool,
    /// The newest ledger that its participant has seen, and those that it is about to see.
    pub ledger: Rc<Ledger>,
    pub inbox: VecDeque<(Millis, Rc<Ledger>)>,
    pub inventory: Inventory,
    /// The fraud proofs on its disk.
    pub proofs: BTreeSet<BlobRef>,
    pub orders: Orders,
    pub downloads: Vec<Download>,
    pub trainer: Trainer,
    pub checking: Checking,
    pub is_up: bool,
    /// When it last started, or will start again.
    pub up_from: Millis,
    /// When its trainer finished each audit.
    pub testified_at: BTreeMap<SpanId, Millis>,
    /// When its trainer last computed a move in each dispute.
    pub moved_at: BTreeMap<DisputeId, Millis>,
    /// The background work on its outer state, and when that is done.
    outer: Option<(Millis, OuterOrder)>,
    has_changed: bool,
}

impl Node {
    pub fn new(
        scenario: &Scenario,
        index: usize,
        key: Arc<SigningKey>,
        ledger: &Rc<Ledger>,
    ) -> Self {
        Self {
            index,
            is_honest: scenario.members[index].is_honest,
            id: key.public_key(),
            next_id: node_key(index, 1).public_key(),
            generation: 0,
            participant: Participant::new(key.clone()),
            key,
            is_current: false,
            ledger: ledger.clone(),
            inbox: VecDeque::new(),
            inventory: Inventory { policy: scenario.policy.clone(), ..Inventory::default() },
            proofs: BTreeSet::new(),
            orders: Orders::default(),
            downloads: Vec::new(),
            trainer: Trainer::new(scenario.members[index].first_wait),
            checking: Checking::default(),
            is_up: true,
            up_from: 0,
            testified_at: BTreeMap::new(),
            moved_at: BTreeMap::new(),
            outer: None,
            has_changed: true,
        }
    }

    pub fn key(&self) -> &Arc<SigningKey> {
        &self.key
    }

    pub fn next_key(&self) -> Arc<SigningKey> {
        Arc::new(node_key(self.index, self.generation + 1))
    }

    /// Restarts the node and its trainer with the next key.
    pub fn replace_key(&mut self, now: Millis) {
        self.key = self.next_key();
        self.id = self.next_id;
        self.generation += 1;
        self.next_id = self.next_key().public_key();
        self.inventory.receipt = None;
        self.orders = Orders::default();
        self.inventory.testimonies.clear();
        self.testified_at.clear();
        self.trainer.requeue(now, 0);
        self.crash(self.up_from.max(now));
    }

    /// Loses everything in memory. The trainer goes on with the orders that it has.
    pub fn crash(&mut self, until: Millis) {
        let saved = self.participant.backed_rollbacks().clone();
        self.participant = Participant::new(self.key.clone());
        self.participant.restore_rollbacks(saved);
        self.inventory.states.clear();
        self.inventory.working_state = None;
        self.downloads.clear();
        self.inbox.clear();
        self.orders.wake_at = None;
        self.is_current = false;
        self.is_up = false;
        self.up_from = until;
        self.outer = None;
        self.has_changed = true;
    }

    /// Loses its updates and snapshots. Its blocks and its consensus log survive.
    pub fn lose_disk(&mut self, now: Millis, until: Millis) {
        self.crash(until);
        let policy = std::mem::take(&mut self.inventory.policy);
        self.inventory = Inventory { policy, ..Inventory::default() };
        self.orders = Orders::default();
        self.proofs.clear();
        self.checking.lose_spool();
        self.moved_at.clear();
        self.testified_at.clear();
        self.trainer.requeue(now, until - now);
    }

    pub fn change_inventory(&mut self) -> &mut Inventory {
        self.has_changed = true;
        &mut self.inventory
    }

    pub fn has(&self, item: &Item) -> bool {
        match item {
            Item::Update(key) => self.inventory.updates.get(key) == Some(&StoredUpdate::Valid),
            Item::Snapshot(round, blob) => self.inventory.snapshots.get(round) == Some(blob),
            Item::Step(order, blob) => {
                order.host == self.id && self.inventory.steps.get(&order.round) == Some(blob)
            }
            Item::Proof(blob) => self.proofs.contains(blob),
        }
    }

    pub fn serves(&self, item: &Item) -> bool {
        let is_snapshot = matches!(item, Item::Snapshot(..));
        self.is_up && self.has_bytes(item) && !(is_snapshot && self.is_volunteer())
    }

    /// After a rollback, one file is the snapshot before two rounds. Every node knows the file
    /// that stands for the initial state.
    pub fn has_bytes(&self, item: &Item) -> bool {
        match item {
            Item::Update(_) | Item::Step(..) | Item::Proof(_) => self.has(item),
            Item::Snapshot(_, blob) if *blob == SnapshotRef::initial_blob() => true,
            Item::Snapshot(_, blob) => self.inventory.snapshots.values().any(|it| it == blob),
        }
    }

    /// Whether it has a restore point to which it will back a rollback.
    pub fn will_back_rollback(&self) -> bool {
        let Self { inventory, ledger, .. } = self;
        let backed = self.participant.backed_rollbacks();
        let Some(to) = backed.due(&inventory.policy, ledger, &inventory.model_history) else {
            return false;
        };
        let seat = ledger.members().by_key(&self.id).unwrap().seat;
        (to == 0 || inventory.snapshots.contains_key(&to))
            && !ledger.proposals().is_backed_by(&Amendment::rollback(to), seat)
    }

    fn is_volunteer(&self) -> bool {
        self.ledger.members().by_key(&self.id).is_some_and(|own| own.is_volunteer())
    }

    /// Whether the true state before `first` and the updates of `first..end` are on its disk. A
    /// volunteer has steps instead of updates.
    pub fn has_history(&self, first: u64, end: u64, context: &Context) -> bool {
        let snapshot = context.truth.snapshot(context.scenario, first);
        let has_state = first == 0
            || self.has(&Item::Snapshot(first, snapshot))
            || self.inventory.working_state == Some(first);
        let truth = &context.truth;
        has_state
            && truth.cancelled.range(first..end).next().is_none()
            && truth.closed[first as usize..end as usize].iter().all(|it| self.has_round(it))
    }

    fn has_round(&self, closed: &ClosedRound) -> bool {
        if self.is_volunteer() {
            let is_here = self.inventory.steps.contains_key(&closed.plan.round);
            return !closed.has_aggregate() || (closed.has_step() && is_here);
        }
        closed.updates.iter().all(|it| self.has(&Item::Update(UpdateKey::from_accepted(it))))
    }

    /// When it next has something to do. Its timers are ignored unless `has_timers`.
    pub fn next_event(&self, has_timers: bool) -> Option<Millis> {
        let wake_at = self.orders.wake_at.filter(|_| has_timers).map(round_up);
        let own = match self.is_up {
            false => [Some(self.up_from), None, None],
            true => {
                [wake_at, self.inbox.front().map(|it| it.0), self.outer.as_ref().map(|it| it.0)]
            }
        };
        own.into_iter().chain([self.trainer.next_event()]).flatten().min()
    }

    /// Does everything that is due. Returns the statements that it makes.
    pub fn run(&mut self, context: &mut Context) -> Vec<Payload> {
        let now = context.now;
        let mut statements = Vec::new();
        self.rest_from_checks(now);
        self.is_up = now >= self.up_from;
        if !self.is_up {
            Trainer::run(self, context);
            return statements;
        }
        while self.inbox.front().is_some_and(|(at, _)| *at <= now) {
            let (_, ledger) = self.inbox.pop_front().unwrap();
            self.ledger = ledger;
            self.is_current = true;
            self.has_changed = true;
        }
        self.has_changed |= self.orders.wake_at.is_some_and(|at| round_up(at) <= now);
        if let Some((_, order)) = self.outer.take_if(|(at, _)| *at <= now) {
            self.finish_outer(order, context);
        }
        for _ in 0..100 {
            if std::mem::take(&mut self.has_changed) && self.is_current {
                statements.extend(self.step(context));
            }
            Trainer::run(self, context);
            if !self.has_changed {
                return statements;
            }
        }
        panic!("I4: the orders of node {} never settle: {:?}", self.index, self.orders);
    }

    fn step(&mut self, context: &Context) -> Vec<Payload> {
        let now = Duration::from_millis(context.now);
        self.inventory.testimonies.retain(|span, _| self.ledger.spans().get(span).is_some());
        let batch = context.scenario.work_time(self.index, 1, self.ledger.charter().model_size);
        self.inventory.batch_time = self.is_honest.then(|| Duration::from_millis(batch));
        let agreed = self.ledger.model_history().cloned();
        self.inventory.model_history = agreed.unwrap_or_else(|| self.logged_history(context.truth));
        self.observe_checks();
        self.orders = self.participant.step(now, &self.ledger, &self.inventory);
        let transfer = self.plan_checks(context);
        self.orders.statements.extend(transfer);
        for (round, blob) in self.orders.fetch_snapshots.clone() {
            if self.has_bytes(&Item::Snapshot(round, blob)) {
                self.change_inventory().snapshots.insert(round, blob);
            }
        }
        for ProofOrder { transcript, proof } in self.orders.proofs.clone() {
            if self.proofs.contains(&proof) {
                let is_false = context.truth.is_false(&transcript);
                let is_fraud = bisection::is_fraud(&transcript, proof, is_false);
                self.change_inventory().verdicts.insert((transcript.id, proof), is_fraud);
            }
        }
        for key in &self.orders.drop_updates {
            self.inventory.updates.remove(key);
        }
        for round in &self.orders.drop_snapshots {
            self.inventory.snapshots.remove(round);
        }
        for round in &self.orders.drop_steps {
            self.inventory.steps.remove(round);
        }
        let fetches_updates = !self.orders.fetch_updates.is_empty();
        assert!(!(self.is_volunteer() && fetches_updates), "I6: a volunteer fetches updates");
        Download::follow_orders(self, context.truth);
        if self.outer.is_none() {
            self.outer = self.orders.outer.clone().map(|order| self.start_outer(order, context));
        }
        std::mem::take(&mut self.orders.statements)
    }

    /// As much as a node needs of its log, where the ledger keeps no history.
    fn logged_history(&self, truth: &Truth) -> ModelHistory {
        let end = self.ledger.open_round();
        let rollbacks = Vec::from_iter(truth.rollbacks.iter().filter(|it| it.end < end).cloned());
        let mut history = ModelHistory { rollbacks, ..ModelHistory::default() };
        for it in self.ledger.convictions().recent() {
            let Conviction { seat, member: author, round, offence, .. } = *it;
            let doubt = Doubt { seat, author, round, offence, end, batches: 0, is_kept: false };
            history.doubts.push(doubt);
            history.first_rounds.insert((seat, round));
        }
        history
    }

    fn start_outer(&self, order: OuterOrder, context: &Context) -> (Millis, OuterOrder) {
        let (first, end) = match order {
            OuterOrder::Load(ref all) => (all[all.len() - 1], all[all.len() - 1]),
            OuterOrder::Apply(ref all) => (all.start, all.end),
        };
        assert!(self.has_history(first, end, context), "I4: {order:?} is not here");
        let passes = (end - first).max(1);
        let pass = context.scenario.disk_time(self.index, context.truth.size(first));
        (context.now + passes * pass + 1, order)
    }

    fn finish_outer(&mut self, order: OuterOrder, context: &Context) {
        let state = |round: u64| (round, context.truth.states[round as usize]);
        match order {
            OuterOrder::Load(all) => {
                self.inventory.working_state = None;
                self.change_inventory().states = all.into_iter().map(state).collect()
            }
            OuterOrder::Apply(rounds) => {
                let end = rounds.end;
                let is_due = self.ledger.rounds().is_snapshot_due(end);
                let snapshot = context.truth.snapshot(context.scenario, end);
                self.inventory.working_state = (!is_due).then_some(end);
                self.inventory.snapshots.extend(is_due.then_some((end, snapshot)));
                if self.ledger.members().by_key(&self.id).is_some_and(|it| it.grant.places > 0) {
                    let has_step = context.truth.closed[end as usize - 1].has_step();
                    let step = (end - 1, context.truth.step(end - 1));
                    self.inventory.steps.extend(has_step.then_some(step));
                }
                let start = self.ledger.history_start().min(end);
                let states = &mut self.change_inventory().states;
                states.extend(rounds.map(|round| state(round + 1)));
                states.retain(|round, _| *round >= start);
            }
        }
    }
}

fn round_up(time: Duration) -> Millis {
    time.as_nanos().div_ceil(1_000_000) as Millis
}
