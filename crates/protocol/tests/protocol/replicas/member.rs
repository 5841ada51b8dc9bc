//! A member: its replica and participant, a disk, and a trainer that only takes time.
//!
//! This harness tests what the simulator leaves out: crashes between two effects, lost and corrupt
//! messages, partitions, forwarding, and lost consensus logs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{Domain, Hash, PeerId, SigningKey};
use neuroshard_protocol::consensus::{ConsensusError, Tendermint};
use neuroshard_protocol::participant::{
    Inventory, Orders, OuterOrder, Participant, Policy, StoredUpdate, UpdateKey,
};
use neuroshard_protocol::replica::{
    Pace, Replica, ReplicaEffect, ReplicaTimer, decided_message, separated_message,
};
use neuroshard_protocol::{Amendment, Block, Ledger, LedgerEvent, Payload, Rules, SpanId};

use crate::federation::{hash, receipt, replay, snapshot, state};
use crate::network::{Machine, Random, Request};

/// What a member's trainer does.
#[derive(Clone, Copy, Debug)]
pub struct Habits {
    /// Time for the inner steps of a round. `None`: it has no trainer.
    pub training: Option<Duration>,
    /// Whether it computes a wrong outer state.
    pub has_wrong_state: bool,
}

pub struct Member {
    key: Arc<SigningKey>,
    rules: Arc<Rules>,
    pub habits: Habits,
    policy: Policy,
    pub disk: Disk,
    replica: Option<Replica<Tendermint>>,
    participant: Participant,
    /// The participant's last orders, and the ledger's height at that time.
    orders: Option<(Orders, u64)>,
    now: Duration,
    /// Members that it knows to have no connection to.
    pub separated: BTreeSet<PeerId>,
    /// Background work that is under way.
    busy: BTreeSet<Task>,
    timers: BTreeSet<ReplicaTimer>,
    random: Random,
    pub events: Vec<LedgerEvent>,
    /// The first messages that it received from others.
    pub heard: Vec<Vec<u8>>,
    /// Whether the next crash destroys its disk, and the height from which it then votes.
    pub loses_disk: Option<Option<u64>>,
}

/// What survives a crash.
#[derive(Default)]
pub struct Disk {
    log: Vec<Vec<u8>>,
    /// The synced log entries, which survive any crash.
    synced: usize,
    pub chain: Vec<(Block, Vec<u8>)>,
    pub votes_from: Option<u64>,
    pub inventory: Inventory,
}

/// A background task.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    FetchUpdate(UpdateKey),
    FetchSnapshot(u64),
    Outer,
    Train(u64),
    Audit(SpanId),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberTimer {
    Replica(ReplicaTimer),
    /// The participant has asked to be called.
    Wake,
    Done(Task),
}

pub enum MemberEffect {
    Replica(ReplicaEffect),
    Network(Request<MemberTimer>),
}

impl Member {
    pub fn new(key: Arc<SigningKey>, rules: Arc<Rules>, habits: Habits) -> Self {
        Self {
            participant: Participant::new(key.clone()),
            key,
            rules,
            habits,
            policy: Policy { backs_growth: true, ..Policy::default() },
            disk: Disk { votes_from: Some(0), ..Disk::default() },
            replica: None,
            orders: None,
            now: Duration::ZERO,
            separated: BTreeSet::new(),
            busy: BTreeSet::new(),
            timers: BTreeSet::new(),
            random: Random::new(0),
            events: Vec::new(),
            heard: Vec::new(),
            loses_disk: None,
        }
    }

    pub fn id(&self) -> PeerId {
        self.key.public_key()
    }

    pub fn ledger(&self) -> Option<&Ledger> {
        self.replica.as_ref().map(Replica::ledger)
    }

    /// Its replica's state, for failed runs.
    pub fn describe(&self) -> String {
        let replica = self.replica.as_ref().unwrap();
        let votes = self.disk.log.len();
        format!(
            "current: {}, voting: {}, {votes} log entries",
            replica.is_current(),
            replica.is_voting()
        )
    }

    /// Makes an operator's statement, which carries the next height.
    pub fn state(&mut self, now: Duration, payload: impl Fn(u64) -> Payload) -> Vec<MemberEffect> {
        self.with(now, |replica| replica.state(now, vec![payload(replica.ledger().next_height())]))
    }

    /// Its operator approves an amendment, which the node backs from its next step on.
    pub fn approve(&mut self, amendment: &Amendment) {
        self.policy.approved.push(amendment.clone());
        self.orders = None;
    }

    /// Calls the replica, then the participant if anything has changed, as a node does.
    fn with(
        &mut self,
        now: Duration,
        body: impl FnOnce(&mut Replica<Tendermint>) -> Result<Vec<ReplicaEffect>, ConsensusError>,
    ) -> Vec<MemberEffect> {
        self.now = now;
        let replica = self.replica.as_mut().unwrap();
        let inventory = &mut self.disk.inventory;
        let effects = body(replica).unwrap_or_else(|error| panic!("a member stopped: {error}"));
        let mut effects: Vec<_> = effects.into_iter().map(MemberEffect::Replica).collect();
        let height = replica.ledger().height();
        if !replica.is_current() || self.orders.as_ref().is_some_and(|(_, at)| *at == height) {
            return effects;
        }
        inventory.is_training = self.habits.training.is_some();
        inventory.policy.clone_from(&self.policy);
        let orders = self.participant.step(now, replica.ledger(), inventory);
        inventory.updates.retain(|key, _| !orders.drop_updates.contains(key));
        inventory.snapshots.retain(|round, _| !orders.drop_snapshots.contains(round));
        let said = replica.state(now, orders.statements.clone()).unwrap();
        effects.extend(said.into_iter().map(MemberEffect::Replica));
        let wake = orders.wake_at.map(|at| Request::SetTimer(MemberTimer::Wake, at - now));
        effects
            .extend(self.begin_tasks(&orders).into_iter().chain(wake).map(MemberEffect::Network));
        self.orders = Some((orders, height));
        effects
    }

    fn begin_tasks(&mut self, orders: &Orders) -> Vec<Request<MemberTimer>> {
        let mut tasks: Vec<_> =
            orders.fetch_updates.iter().copied().map(Task::FetchUpdate).collect();
        tasks.extend(orders.fetch_snapshots.keys().copied().map(Task::FetchSnapshot));
        tasks.extend(orders.outer.as_ref().map(|_| Task::Outer));
        if let (Some(order), Some(_)) = (&orders.training, self.habits.training) {
            let trained = self.disk.inventory.receipt.as_ref().map(|receipt| receipt.round);
            if order.assignments.contains_key(&order.open) && trained != Some(order.open) {
                tasks.push(Task::Train(order.open));
            }
            tasks.extend(orders.audits.iter().map(|audit| Task::Audit(audit.span)));
        }
        let begin = |task| {
            let after = match task {
                Task::Train(_) => self.habits.training?,
                _ => Duration::from_millis(10 + self.random.below(200)),
            };
            self.busy.insert(task).then_some(Request::SetTimer(MemberTimer::Done(task), after))
        };
        tasks.into_iter().filter_map(begin).collect()
    }

    fn finish(&mut self, task: Task) {
        self.busy.remove(&task);
        let id = self.id();
        let ledger = self.replica.as_ref().unwrap().ledger();
        let inventory = &mut self.disk.inventory;
        let valid = StoredUpdate::Valid;
        match task {
            Task::FetchUpdate(key) => _ = inventory.updates.insert(key, valid),
            Task::FetchSnapshot(at) => _ = inventory.snapshots.insert(at, snapshot(at)),
            Task::Outer => match self.orders.take().and_then(|(orders, _)| orders.outer) {
                Some(OuterOrder::Load(all)) => {
                    inventory.states = all.into_iter().map(|at| (at, state(at))).collect()
                }
                Some(OuterOrder::Apply(rounds)) => {
                    let after = rounds.map(|round| round + 1);
                    inventory.states.extend(after.clone().map(|at| (at, state(at))));
                    let due = after.filter(|at| ledger.rounds().is_snapshot_due(*at));
                    inventory.snapshots.extend(due.map(|at| (at, snapshot(at))));
                }
                None => {}
            },
            Task::Train(round) if round == ledger.open_round() => {
                let mut receipt = receipt(ledger, id, 0);
                receipt.requested_batches = 1 + (round % 16) as u16;
                if self.habits.has_wrong_state && round > 0 {
                    receipt.outer_state = hash(1);
                }
                inventory.updates.insert(UpdateKey::new(id, &receipt), valid);
                inventory.receipt = Some(receipt);
            }
            Task::Train(_) => {}
            Task::Audit(span) => {
                inventory.testimonies.extend(replay(ledger, id, span, 0).map(|it| (span, it)));
            }
        }
    }
}

const MOST_HEARD: usize = 1000;

impl Machine for Member {
    type Timer = MemberTimer;
    type Effect = MemberEffect;

    fn start(&mut self, now: Duration, random: u64) -> Vec<MemberEffect> {
        self.random = Random::new(random);
        let mut ledger = Ledger::new(&self.rules);
        for (block, _) in &self.disk.chain {
            ledger = ledger.apply(block).expect("it was decided").0;
        }
        let consensus = Tendermint::new(self.key.clone(), self.rules.federation);
        let key = self.key.clone();
        let votes_from = self.disk.votes_from;
        let mut replica = Replica::new(key, consensus, ledger, votes_from, Pace::default());
        replica.set_challenge(Hash::digest(Domain::Scenario, &random.to_le_bytes()));
        self.replica = Some(replica);
        let log = self.disk.log.clone();
        self.with(now, |replica| replica.start(now, &log))
    }

    fn receive(&mut self, now: Duration, from: PeerId, message: &[u8]) -> Vec<MemberEffect> {
        if self.heard.len() < MOST_HEARD {
            self.heard.push(message.to_vec());
        }
        self.with(now, |replica| replica.receive(now, from, message))
    }

    fn timer(&mut self, now: Duration, timer: MemberTimer) -> Vec<MemberEffect> {
        match timer {
            MemberTimer::Replica(timer) => {
                self.timers.remove(&timer);
                return self.with(now, |replica| replica.timer(now, timer));
            }
            MemberTimer::Wake => {}
            MemberTimer::Done(task) => self.finish(task),
        }
        self.orders = None;
        self.with(now, |_| Ok(Vec::new()))
    }

    fn perform(&mut self, effect: MemberEffect) -> Vec<Request<MemberTimer>> {
        let effect = match effect {
            MemberEffect::Network(request) => return vec![request],
            MemberEffect::Replica(effect) => effect,
        };
        match effect {
            ReplicaEffect::Broadcast(message) => {
                let members = self.rules.first_epoch.members.keys();
                let connected = members.filter(|id| !self.separated.contains(id)).collect();
                let replica = self.replica.as_mut().expect("it runs");
                let wrapped = replica.forward(self.now, &message, &connected);
                let sent = wrapped.into_iter().map(|(to, message)| Request::Send(to, message));
                sent.chain([Request::Broadcast(message)]).collect()
            }
            ReplicaEffect::Send(to, message) => vec![Request::Send(to, message)],
            ReplicaEffect::Forward { from, to, message } => match self.separated.contains(&to) {
                true => vec![Request::Send(from, separated_message(to))],
                false => vec![Request::Send(to, message)],
            },
            ReplicaEffect::SetTimer(timer, after) => {
                self.timers.insert(timer);
                vec![Request::SetTimer(MemberTimer::Replica(timer), after)]
            }
            ReplicaEffect::CancelTimer(timer) => {
                self.timers.remove(&timer);
                vec![Request::CancelTimer(MemberTimer::Replica(timer))]
            }
            ReplicaEffect::CancelConsensusTimers => {
                let of_consensus =
                    |timer: &ReplicaTimer| matches!(timer, ReplicaTimer::Consensus(_));
                let timers: Vec<_> = self.timers.iter().copied().filter(of_consensus).collect();
                self.timers.retain(|timer| !of_consensus(timer));
                timers.into_iter().map(|t| Request::CancelTimer(MemberTimer::Replica(t))).collect()
            }
            ReplicaEffect::AppendLog(entry) => {
                self.disk.log.push(entry);
                Vec::new()
            }
            ReplicaEffect::Sync => {
                self.disk.synced = self.disk.log.len();
                vec![Request::WaitForDisk]
            }
            ReplicaEffect::Store { block, certificate } => {
                assert_eq!(block.height, self.disk.chain.len() as u64 + 1);
                self.disk.chain.push((block, certificate));
                self.disk.log.clear();
                self.disk.synced = 0;
                vec![Request::WaitForDisk]
            }
            ReplicaEffect::SendBlocks { to, heights: (first, last) } => {
                let blocks = &self.disk.chain[first as usize - 1..last as usize];
                let message = |(block, certificate): &(Block, Vec<u8>)| {
                    Request::Send(to, decided_message(block.clone(), certificate.clone()))
                };
                blocks.iter().map(message).collect()
            }
            ReplicaEffect::VoteFrom(height) => {
                self.disk.votes_from = Some(height);
                Vec::new()
            }
            ReplicaEffect::Happened(event) => {
                self.events.push(event);
                Vec::new()
            }
        }
    }

    fn crash(&mut self, random: &mut Random) {
        if let Some(votes_from) = self.loses_disk.take() {
            self.disk = Disk { votes_from, ..Disk::default() };
        }
        let Disk { log, synced, inventory, .. } = &mut self.disk;
        log.truncate(*synced + random.below((log.len() - *synced) as u64 + 1) as usize);
        inventory.states.clear();
        self.replica = None;
        self.orders = None;
        self.participant = Participant::new(self.key.clone());
        self.busy.clear();
        self.timers.clear();
    }
}
