//! The nodes' real replicas, and the network between them.
//!
//! A replica's timers repeat every second, and a run lasts for weeks. So timers are parked while
//! they cannot change anything: all of them while too few votes are online to decide a block, and
//! announcements while every replica is idle and has the newest block. A detailed scenario parks
//! none.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{PeerId, SigningKey};
use neuroshard_protocol::consensus::verify_certificate;
use neuroshard_protocol::replica::{
    Pace, Replica, ReplicaEffect, ReplicaTimer, decided_message, separated_message,
};
use neuroshard_protocol::{Block, Ledger, LedgerEvent, Payload, Transaction};

use super::conditions::Conditions;
use super::host::{Disk, Event, EventId, Host, Loss};
use super::proposer::{Coalition, Engine};
use super::routing::{Delivery, HUB, Routing};
use super::scenario::{Millis, SECOND, Scenario, first_id};
use super::work::digest;
use crate::random::Random;

/// The first byte of a message with transactions, and the most that it may have.
const TRANSACTIONS_TAG: u8 = 1;
const MAX_IN_MESSAGE: usize = 128;
/// The first byte of a height announcement.
const HEIGHT_TAG: u8 = 2;
/// The latency of a congested network, which exceeds the timeouts of the first consensus rounds.
const CONGESTED_LATENCY: Millis = 3 * SECOND;
/// After a restart or congestion, the network counts as timely again after this long, times the
/// pace factor. It covers block sync and the retransmission of waiting transactions.
const RECOVERY_TIME: Millis = 10 * SECOND;
/// Events without a block after which consensus counts as livelocked.
const MAX_EVENTS_PER_BLOCK: u64 = 2_000_000;
/// A node restarts within this time after a crash between two effects.
const MAX_OUTAGE: Millis = 8 * SECOND;
/// How many messages a detailed run records.
const RECORDED_MESSAGES: usize = 1000;

pub struct Chain {
    pub coalition: Rc<RefCell<Coalition>>,
    /// The coalition is rushing: these travel with the next honest transactions.
    pub riders: Vec<Transaction>,
    /// What honest nodes have broadcast since the caller last emptied this.
    pub broadcasts: Vec<Transaction>,
    /// How many messages have gone through a forwarder.
    pub forwarded: u64,
    /// How many messages were sent in all, and the first of them in a detailed run.
    pub messages: u64,
    pub recorded: Vec<Rc<[u8]>>,
    /// The size of the messages that were sent to each node.
    pub received_bytes: BTreeMap<usize, usize>,
    /// How many planned crashes have happened.
    pub crashes: u64,
    is_detailed: bool,
    /// These replace the usual latency.
    conditions: Option<Conditions>,
    /// The pairs of nodes whose messages vanish, in both orders. The nodes do not notice that.
    cut_links: BTreeSet<(usize, usize)>,
    routing: Routing,
    /// The first key of the [`HUB`], which every node knows.
    hub: PeerId,
    /// The decided blocks with their certificates, and the ledger after the last.
    blocks: Vec<(Block, Vec<u8>)>,
    ledger: Rc<Ledger>,
    pub hosts: Vec<Host>,
    /// By time, then in the order of their creation.
    queue: BTreeMap<EventId, (usize, Event)>,
    created: u64,
    events_since_block: u64,
    /// The timers that have elapsed without effect, with their nodes and times.
    parked: Vec<(usize, ReplicaTimer, Millis)>,
    /// The coalition's messages for every node that gets the newest block.
    floods: Vec<Rc<[u8]>>,
    /// Operators' transactions that wait for an honest node with the newest block.
    submissions: Vec<Transaction>,
    is_live: bool,
    stored_at: Millis,
    latency: Millis,
    congested_until: Millis,
    disturbed_at: Option<Millis>,
    random: Random,
}

/// The outcome of one event.
pub struct Step {
    pub node: usize,
    /// A new ledger for the node's participant.
    pub ledger: Option<Rc<Ledger>>,
    /// The block that this node is the first to decide.
    pub commit: Option<Commit>,
    /// If the node has crashed: what it has lost, and when the caller must start it again.
    pub crash: Option<(Loss, Millis)>,
}

/// The ledger after a new block, and the block's events.
pub struct Commit {
    pub ledger: Rc<Ledger>,
    pub events: Vec<LedgerEvent>,
}

impl Chain {
    pub fn new(scenario: &Scenario, ledger: &Rc<Ledger>) -> Self {
        let host =
            |index: usize| Host::new(first_id(index), scenario.members[index].is_honest, ledger);
        Self {
            coalition: Rc::new(RefCell::new(Coalition::new(scenario, ledger.clone()))),
            riders: Vec::new(),
            broadcasts: Vec::new(),
            forwarded: 0,
            messages: 0,
            recorded: Vec::new(),
            received_bytes: BTreeMap::new(),
            crashes: 0,
            is_detailed: scenario.is_detailed,
            conditions: None,
            cut_links: BTreeSet::new(),
            routing: scenario.routing.clone(),
            hub: first_id(HUB),
            blocks: Vec::new(),
            ledger: ledger.clone(),
            hosts: (0..scenario.members.len()).map(host).collect(),
            queue: BTreeMap::new(),
            created: 0,
            events_since_block: 0,
            parked: Vec::new(),
            floods: Vec::new(),
            submissions: Vec::new(),
            is_live: true,
            stored_at: 0,
            latency: scenario.latency,
            congested_until: 0,
            disturbed_at: None,
            random: Random::new(scenario.seed.rotate_left(32) ^ 1),
        }
    }

    pub fn block(&self, height: u64) -> &Block {
        &self.blocks[height as usize - 1].0
    }

    pub fn last_block(&self) -> &Block {
        self.block(self.ledger.height())
    }

    /// Whether a hostile proposer has built a block.
    pub fn is_hostile(&self, block: &Block) -> bool {
        self.coalition.borrow().built.contains(&block.id())
    }

    pub fn is_running(&self, node: usize) -> bool {
        self.hosts[node].replica.is_some()
    }

    /// Whether messages are fast, and have been since every honest node recovered.
    pub fn is_timely(&self, now: Millis) -> bool {
        let recovery = RECOVERY_TIME * u64::from(self.ledger.pace_factor());
        self.disturbed_at.is_none_or(|at| now > at + recovery)
    }

    pub fn start(&mut self, now: Millis, node: usize, key: Arc<SigningKey>) {
        let host = &mut self.hosts[node];
        let coalition = (!host.is_honest).then(|| self.coalition.clone());
        let engine = Engine::new(key.clone(), self.ledger.rules().federation, coalition);
        host.id = key.public_key();
        host.has_reported = false;
        let Disk { ledger, votes_from, .. } = &host.disk;
        let mut replica = Replica::new(key, engine, ledger.clone(), *votes_from, Pace::default());
        if self.is_detailed || !self.routing.separated.is_empty() {
            replica.set_challenge(digest(&(host.id, now)));
        }
        host.replica = Some(replica);
        if host.is_honest && now > 0 {
            self.disturbed_at = self.disturbed_at.max(Some(now));
        }
        self.schedule(now, node, Event::Start);
    }

    /// Adds a node that does not run yet.
    pub fn add_node(&mut self, id: PeerId, is_honest: bool) {
        self.hosts.push(Host::new(id, is_honest, &self.ledger));
    }

    /// Adds a second host with a hostile node's key, which does not run yet.
    pub fn add_twin(&mut self, node: usize) {
        let twin = self.hosts.len();
        self.add_node(self.hosts[node].id, false);
        self.hosts[node].twin = Some(twin);
        self.hosts[twin].twin = Some(node);
    }

    /// Starts a volunteer with the newest ledger. Unlike a restart, that excuses no delay.
    pub fn join(&mut self, now: Millis, node: usize, key: Arc<SigningKey>) {
        let disturbed_at = self.disturbed_at;
        self.reinstall(node);
        self.start(now, node, key);
        self.disturbed_at = disturbed_at;
    }

    /// Stops a node. Its mempool and the messages on their way to it are lost.
    pub fn crash(&mut self, node: usize) {
        self.hosts[node].stop(&self.blocks);
        self.parked.retain(|(of, ..)| *of != node);
        for (_, (_, event)) in self.queue.extract_if(.., |_, (to, _)| *to == node) {
            if let Event::Submit(transaction) = event {
                self.submissions.push(*transaction);
            }
        }
    }

    /// Stops a node and gives it the newest ledger, as state sync does for a new key.
    pub fn reinstall(&mut self, node: usize) {
        self.crash(node);
        self.hosts[node].reinstall(&self.ledger);
    }

    /// Makes a node crash after this many more effects.
    pub fn crash_after(&mut self, node: usize, effects: usize, loss: Loss) {
        self.hosts[node].planned_crash = Some((effects, loss));
        self.end_timeliness();
    }

    /// Cuts the links between all pairs for which `is_linked` is false, and repairs the others. It
    /// gets the higher index first.
    pub fn set_links(&mut self, mut is_linked: impl FnMut(usize, usize) -> bool) {
        let pairs = (0..self.hosts.len()).flat_map(|a| (0..a).map(move |b| (a, b)));
        let cut = pairs.filter(|(a, b)| !is_linked(*a, *b));
        self.cut_links = cut.flat_map(|(a, b)| [(a, b), (b, a)]).collect();
        self.end_timeliness();
    }

    pub fn set_conditions(&mut self, conditions: Conditions) {
        self.conditions = Some(conditions);
        self.end_timeliness();
    }

    /// Repairs the network and the disks, and cancels the planned crashes.
    pub fn heal(&mut self) {
        self.conditions = None;
        self.cut_links.clear();
        for host in &mut self.hosts {
            host.planned_crash = None;
        }
    }

    /// The protocol does not bound the time to recover from partitions, lost messages or lost
    /// files. So the invariants that need a timely network do not apply after those.
    fn end_timeliness(&mut self) {
        self.disturbed_at = Some(Millis::MAX / 2);
    }

    pub fn congest(&mut self, until: Millis) {
        self.congested_until = self.congested_until.max(until);
        self.disturbed_at = self.disturbed_at.max(Some(until + CONGESTED_LATENCY));
    }

    /// Says whether enough votes are online to decide blocks.
    pub fn set_live(&mut self, now: Millis, is_live: bool) {
        if !std::mem::replace(&mut self.is_live, is_live) {
            self.unpark(now);
        }
    }

    /// Hands a participant's statements to its replica.
    pub fn state(&mut self, now: Millis, node: usize, statements: Vec<Payload>) {
        self.schedule(now, node, Event::State(statements));
    }

    /// Hands an operator's transaction to an honest node that has the newest block.
    pub fn submit(&mut self, now: Millis, transaction: Transaction) {
        let height = Some(self.ledger.height());
        match self.hosts.iter().position(|host| host.is_honest && host.height() == height) {
            Some(node) => _ = self.schedule(now, node, Event::Submit(Box::new(transaction))),
            None => self.submissions.push(transaction),
        }
    }

    /// Delivers transactions to a node at once, which only the coalition can do.
    fn deliver(&mut self, now: Millis, node: usize, transactions: &[Transaction]) {
        for part in transactions.chunks(MAX_IN_MESSAGE) {
            self.schedule(now, node, Event::Receive(part[0].member(), encode(part)));
        }
    }

    /// Delivers any bytes to a node at once.
    pub fn inject(&mut self, now: Millis, from: usize, to: usize, message: &[u8]) {
        self.schedule(now, to, Event::Receive(self.hosts[from].id, message.into()));
        self.end_timeliness();
    }

    /// Delivers the coalition's transactions to all nodes.
    pub fn gossip(&mut self, now: Millis, transactions: &[Transaction]) {
        for node in 0..self.hosts.len() {
            self.deliver(now, node, transactions);
        }
    }

    /// Delivers transactions to each node as soon as it has the newest block.
    pub fn flood(&mut self, now: Millis, transactions: &[Transaction]) {
        self.floods = transactions.chunks(MAX_IN_MESSAGE).map(encode).collect();
        for node in 0..self.hosts.len() {
            if self.hosts[node].height() == Some(self.ledger.height()) {
                self.deliver(now, node, transactions);
            }
        }
    }

    pub fn next_event(&self) -> Option<Millis> {
        self.queue.first_key_value().map(|((at, _), _)| *at)
    }

    /// Handles the next event. `None` if it has reached no replica.
    pub fn step(&mut self) -> Option<Step> {
        let (now, node, event) = self.pop_event()?;
        self.events_since_block += 1;
        assert!(
            self.events_since_block < MAX_EVENTS_PER_BLOCK,
            "I4: consensus does not decide at {now} ms; live: {}, heights: {:?}",
            self.is_live,
            Vec::from_iter(self.hosts.iter().map(|host| host.height()))
        );
        if let Event::Timer(timer) = event {
            self.hosts[node].timers.remove(&timer);
            if self.is_futile(now, timer) {
                self.parked.push((node, timer, now));
                return None;
            }
        }
        let is_start = matches!(event, Event::Start);
        let height = self.hosts[node].height()?;
        let host = &mut self.hosts[node];
        let mut effects = match host.handle(now, event) {
            Ok(effects) => effects,
            // A twin's log contradicts itself if it has seen the other twin's votes.
            Err(_) if host.twin.is_some() => return Some(self.fail(now, node, Loss::Log, None)),
            Err(error) => panic!("I1: node {node} stopped: {error}"),
        };
        let loss = host.cut_short(&mut effects);
        let commit = self.perform(now, node, effects);
        if let Some(loss) = loss {
            self.crashes += 1;
            return Some(self.fail(now, node, loss, commit));
        }
        let has_stored = self.hosts[node].height() != Some(height);
        if has_stored {
            self.after_store(now, node);
        }
        if is_start || has_stored || self.hosts[node].replica.as_ref()?.is_deciding() {
            self.unpark(now);
        }
        let host = &mut self.hosts[node];
        let replica = host.replica.as_ref()?;
        let reports =
            (has_stored || !host.has_reported) && (replica.is_current() || !host.is_honest);
        host.has_reported |= reports;
        let ledger = reports.then(|| match replica.ledger().height() == self.ledger.height() {
            true => self.ledger.clone(),
            false => Rc::new(replica.ledger().clone()),
        });
        Some(Step { node, ledger, commit, crash: None })
    }

    /// Takes the next event from the queue, or postpones it if its node waits for its disk.
    fn pop_event(&mut self) -> Option<(Millis, usize, Event)> {
        let ((now, serial), (node, event)) = self.queue.pop_first()?;
        let host = &mut self.hosts[node];
        if host.busy_until <= now {
            return Some((now, node, event));
        }
        let id = (host.busy_until, serial);
        if let Event::Timer(timer) = event {
            host.timers.insert(timer, id);
        }
        self.queue.insert(id, (node, event));
        None
    }

    /// Crashes a node in the middle of a step.
    fn fail(&mut self, now: Millis, node: usize, loss: Loss, commit: Option<Commit>) -> Step {
        self.crash(node);
        self.hosts[node].disk.lose(loss, &mut self.random);
        let restart_at = now + 1 + self.random.below(MAX_OUTAGE);
        Step { node, ledger: None, commit, crash: Some((loss, restart_at)) }
    }

    /// Whether a timer can be parked.
    fn is_futile(&self, now: Millis, timer: ReplicaTimer) -> bool {
        !self.is_detailed
            && (!self.is_live || (timer == ReplicaTimer::Announce && self.is_idle(now)))
    }

    fn after_store(&mut self, now: Millis, node: usize) {
        self.stored_at = now;
        if self.hosts[node].height() != Some(self.ledger.height()) {
            return;
        }
        for message in self.floods.clone() {
            self.schedule(now, node, Event::Receive(self.hosts[node].id, message));
        }
        for transaction in std::mem::take(&mut self.submissions) {
            self.submit(now, transaction);
        }
    }

    /// Whether every running replica has the newest block, and none has begun another.
    fn is_idle(&self, now: Millis) -> bool {
        let pause = Pace::default().block_interval * self.ledger.pace_factor();
        let mut replicas = self.hosts.iter().filter_map(|host| host.replica.as_ref());
        now > self.stored_at + pause.as_millis() as Millis
            && replicas.all(|it| {
                // Nobody forwards for a node without a seat, so it may never hear enough heights.
                let is_ready = it.is_current() || !self.ledger.members().contains_key(&it.id());
                it.ledger().height() == self.ledger.height() && is_ready && !it.is_deciding()
            })
    }

    fn unpark(&mut self, now: Millis) {
        if !self.is_live {
            return;
        }
        // Announcements keep their phases.
        let period = SECOND * u64::from(self.ledger.pace_factor());
        for (node, timer, at) in std::mem::take(&mut self.parked) {
            if !self.hosts[node].timers.contains_key(&timer) {
                self.set_timer(at + (now + 1 - at).next_multiple_of(period), node, timer);
            }
        }
    }

    fn perform(&mut self, now: Millis, node: usize, effects: Vec<ReplicaEffect>) -> Option<Commit> {
        let mut events = None;
        for effect in effects {
            match effect {
                ReplicaEffect::Broadcast(message) => self.broadcast(now, node, message),
                ReplicaEffect::Send(to, message) => self.send_to(now, node, to, message),
                ReplicaEffect::SendBlocks { to, heights: (first, last) } => {
                    let delivery = self.delivery(node, &to, self.routing.serving);
                    for height in first..=last {
                        let (block, certificate) = self.blocks[height as usize - 1].clone();
                        self.send_with(
                            delivery,
                            now,
                            node,
                            to,
                            &decided_message(block, certificate),
                        );
                    }
                }
                ReplicaEffect::Forward { from, to, message } => {
                    self.forward(now, node, from, to, &message)
                }
                ReplicaEffect::SetTimer(timer, after) => {
                    self.set_timer(now + after.as_millis() as Millis, node, timer);
                }
                ReplicaEffect::CancelTimer(timer) => self.cancel_timers(node, |it| *it == timer),
                ReplicaEffect::CancelConsensusTimers => {
                    self.cancel_timers(node, |it| matches!(it, ReplicaTimer::Consensus(_)));
                }
                ReplicaEffect::AppendLog(entry) => self.hosts[node].disk.log.push(entry),
                ReplicaEffect::Sync => {
                    self.hosts[node].disk.sync();
                    self.hosts[node].syncs += 1;
                    self.wait_for_disk(now, node);
                }
                ReplicaEffect::Store { block, certificate } => {
                    self.hosts[node].disk.store(&block);
                    self.wait_for_disk(now, node);
                    if let Some((known, _)) = self.blocks.get(block.height as usize - 1) {
                        assert!(*known == block, "I1: a fork at height {}", block.height);
                    } else {
                        assert!(events.replace(Vec::new()).is_none(), "two blocks in one step");
                        self.add_block(block, certificate);
                    }
                }
                ReplicaEffect::Happened(event) => events.iter_mut().for_each(|it| it.push(event)),
                ReplicaEffect::VoteFrom(height) => self.hosts[node].disk.votes_from = Some(height),
            }
        }
        let events = events?;
        self.ledger = Rc::new(self.hosts[node].replica.as_ref()?.ledger().clone());
        self.coalition.borrow_mut().ledger = self.ledger.clone();
        self.floods.clear();
        self.announce_for_coalition(now);
        self.events_since_block = 0;
        Some(Commit { ledger: self.ledger.clone(), events })
    }

    fn add_block(&mut self, block: Block, certificate: Vec<u8>) {
        if self.is_detailed {
            let validators = self.ledger.members().validators();
            verify_certificate(self.ledger.rules().federation, &block, &certificate, &validators)
                .unwrap();
        }
        self.blocks.push((block, certificate));
    }

    fn wait_for_disk(&mut self, now: Millis, node: usize) {
        if let Some(conditions) = &self.conditions {
            let host = &mut self.hosts[node];
            host.busy_until = host.busy_until.max(now) + self.random.below(conditions.disk + 1);
        }
    }

    fn broadcast(&mut self, now: Millis, from: usize, message: Vec<u8>) {
        self.hosts[from].note_vote(&message);
        let message = if self.hosts[from].is_honest && message[0] == TRANSACTIONS_TAG {
            let mut transactions: Vec<Transaction> = borsh::from_slice(&message[1..]).unwrap();
            self.broadcasts.extend(transactions.iter().cloned());
            transactions.append(&mut self.riders);
            transactions.truncate(MAX_IN_MESSAGE);
            encode(&transactions)
        } else {
            Rc::from(message)
        };
        let ledger = self.ledger.clone();
        for to in (0..self.hosts.len()).filter(|to| *to != from) {
            if !ledger.members().by_key(&self.hosts[to].id).is_some_and(|it| it.is_volunteer()) {
                self.send(now, from, to, message.clone());
            }
        }
        if !self.routing.separated.is_empty() {
            self.send_to_forwarders(now, from, &message);
        }
    }

    fn send_to_forwarders(&mut self, now: Millis, from: usize, message: &[u8]) {
        let connected = (0..self.hosts.len()).filter(|to| self.is_connected(from, *to));
        let connected = connected.map(|to| self.hosts[to].id).collect();
        let replica = self.hosts[from].replica.as_mut().expect("it runs");
        for (via, wrapped) in replica.forward(Duration::from_millis(now), message, &connected) {
            self.send_to(now, from, via, wrapped);
        }
    }

    fn forward(&mut self, now: Millis, node: usize, from: PeerId, to: PeerId, message: &[u8]) {
        if self.node(&to).is_some_and(|to| self.is_connected(node, to)) {
            self.forwarded += 1;
            let delivery = self.delivery(node, &to, self.routing.forwarding);
            self.send_with(delivery, now, node, to, message);
        } else {
            self.send_to(now, node, from, separated_message(to));
        }
    }

    /// The coalition offers the newest block before any honest node can.
    fn announce_for_coalition(&mut self, now: Millis) {
        let Some(lead) = self.routing.claimed_lead else { return };
        let claim = self.ledger.height().saturating_add(lead);
        let message: Rc<[u8]> = borsh::to_vec(&(HEIGHT_TAG, claim)).unwrap().into();
        let (honest, hostile): (Vec<_>, Vec<_>) =
            (0..self.hosts.len()).partition(|node| self.hosts[*node].is_honest);
        for from in hostile {
            for to in &honest {
                self.schedule(now, *to, Event::Receive(self.hosts[from].id, message.clone()));
            }
        }
    }

    /// How a node treats a message for `to`. While blocks need the coalition's votes, an attack
    /// would only halt the chain, which its abstention covers.
    fn delivery(&self, node: usize, to: &PeerId, attack: Delivery) -> Delivery {
        let is_honest_and_up = |id: &PeerId| {
            self.node(id).is_some_and(|it| self.hosts[it].is_honest && self.is_running(it))
        };
        let attacks = !self.hosts[node].is_honest
            && is_honest_and_up(to)
            && self.ledger.members().has_two_thirds(|member| is_honest_and_up(&member.key));
        if attacks { attack } else { Delivery::Prompt }
    }

    /// Nodes are separated only while the hub can forward for them. Otherwise it is a partition.
    fn is_connected(&self, from: usize, to: usize) -> bool {
        let is_separated = self.routing.separated.contains(&(from, to))
            && self.is_running(HUB)
            && self.ledger.members().by_key(&self.hub).is_some_and(|it| it.is_validator());
        self.is_running(to) && !is_separated
    }

    fn node(&self, id: &PeerId) -> Option<usize> {
        self.hosts.iter().position(|host| host.id == *id)
    }

    fn send_with(
        &mut self,
        delivery: Delivery,
        now: Millis,
        from: usize,
        to: PeerId,
        message: &[u8],
    ) {
        for delay in delivery.delays(&mut self.random) {
            self.send_to(now + delay, from, to, message.to_vec());
        }
    }

    fn send_to(&mut self, now: Millis, from: usize, to: PeerId, message: Vec<u8>) {
        if let Some(to) = self.node(&to) {
            let message = Rc::<[u8]>::from(message);
            for to in [to].into_iter().chain(self.hosts[to].twin) {
                self.send(now, from, to, message.clone());
            }
        }
    }

    fn send(&mut self, now: Millis, from: usize, to: usize, message: Rc<[u8]>) {
        let is_cut = self.cut_links.contains(&(from, to)) || self.hosts[from].twin == Some(to);
        if is_cut || !self.is_connected(from, to) {
            return;
        }
        self.messages += 1;
        *self.received_bytes.entry(to).or_default() += message.len();
        if self.is_detailed && self.recorded.len() < RECORDED_MESSAGES {
            self.recorded.push(message.clone());
        }
        let copies = match &self.conditions {
            Some(conditions) => conditions.transmit(&message, &mut self.random),
            None => {
                let is_congested = now < self.congested_until;
                let most = if is_congested { CONGESTED_LATENCY } else { self.latency };
                vec![(most - self.random.below(most / 2), message)]
            }
        };
        let sent_at = now.max(self.hosts[from].busy_until);
        for (delay, copy) in copies {
            self.schedule(sent_at + delay, to, Event::Receive(self.hosts[from].id, copy));
        }
    }

    fn schedule(&mut self, at: Millis, node: usize, event: Event) -> EventId {
        self.created += 1;
        self.queue.insert((at, self.created), (node, event));
        (at, self.created)
    }

    fn set_timer(&mut self, at: Millis, node: usize, timer: ReplicaTimer) {
        let id = self.schedule(at, node, Event::Timer(timer));
        if let Some(old) = self.hosts[node].timers.insert(timer, id) {
            self.queue.remove(&old);
        }
    }

    fn cancel_timers(&mut self, node: usize, is_meant: impl Fn(&ReplicaTimer) -> bool) {
        self.parked.retain(|(of, timer, _)| *of != node || !is_meant(timer));
        for (_, id) in self.hosts[node].timers.extract_if(.., |timer, _| is_meant(timer)) {
            self.queue.remove(&id);
        }
    }
}

fn encode(transactions: &[Transaction]) -> Rc<[u8]> {
    borsh::to_vec(&(TRANSACTIONS_TAG, transactions)).unwrap().into()
}
