//! A member: its replica, a disk, and a trainer that only takes time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use neuroshard::crypto::{Domain, Hash, Hasher, PeerId, SigningKey};
use neuroshard::protocol::consensus::{ConsensusError, Tendermint};
use neuroshard::protocol::replica::{
    AuditDuty, Duty, Pace, Replica, ReplicaEffect, ReplicaTimer, TrainedUpdate, UpdateSenders,
    decided_message, separated_message,
};
use neuroshard::protocol::{
    AuditFinding, Block, Ledger, LedgerEvent, Payload, Rules, Transaction, UpdateBlob,
};

use crate::network::{Machine, Random, Request};

pub const PACE: Pace = Pace {
    block_interval: Duration::from_millis(200),
    announce_interval: Duration::from_secs(1),
    first_wait: Duration::from_secs(30),
};

/// What the trainer and the disk of a member do.
#[derive(Clone, Copy, Debug)]
pub struct Habits {
    /// Time for the inner steps of an exchange. `None`: it has no trainer.
    pub training: Option<Duration>,
    /// Whether it computes a wrong outer state.
    pub is_byzantine: bool,
    /// Whether it audits the updates that it has drawn.
    pub audits: bool,
}

pub struct Member {
    key: Arc<SigningKey>,
    rules: Arc<Rules>,
    pub habits: Habits,
    pub disk: Disk,
    replica: Option<Replica<Tendermint>>,
    now: Duration,
    /// Members that it knows to have no connection to.
    pub separated: BTreeSet<PeerId>,
    /// Duties that are being done.
    busy: BTreeSet<Duty>,
    /// Updates that were audited, or are at the moment.
    audited: BTreeSet<Hash>,
    /// The exchange that the trainer works on.
    training: Option<u64>,
    timers: BTreeSet<ReplicaTimer>,
    random: Random,
    pub events: Vec<LedgerEvent>,
    /// Messages of others, the first ones of its life.
    pub heard: Vec<Vec<u8>>,
    /// How often a validator has signed two contradicting votes.
    pub evidence: usize,
    /// Whether the next crash takes away its disk, and from where on it votes then.
    pub loses_disk: Option<Option<u64>>,
}

/// What survives a crash.
#[derive(Default)]
pub struct Disk {
    log: Vec<Vec<u8>>,
    statements: Vec<Transaction>,
    /// Entries of both that no crash can take away.
    synced: (usize, usize),
    pub chain: Vec<(Block, Vec<u8>)>,
    votes_from: Option<u64>,
}

impl Disk {
    /// The receipts that the member has signed, the oldest first.
    pub fn receipts(&self) -> impl DoubleEndedIterator<Item = &Transaction> {
        self.statements.iter().filter(|said| matches!(said.payload, Payload::Receipt(_)))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberTimer {
    Replica(ReplicaTimer),
    /// The duty is done.
    Done(Duty),
    /// The trainer has an update for this exchange.
    Trained(u64),
    /// The audit is done.
    Audited(AuditDuty),
}

pub enum MemberEffect {
    Replica(ReplicaEffect),
    Network(Request<MemberTimer>),
}

impl Member {
    pub fn new(key: Arc<SigningKey>, rules: Arc<Rules>, habits: Habits) -> Self {
        Self {
            key,
            rules,
            habits,
            disk: Disk { votes_from: Some(0), ..Disk::default() },
            replica: None,
            now: Duration::ZERO,
            separated: BTreeSet::new(),
            busy: BTreeSet::new(),
            audited: BTreeSet::new(),
            training: None,
            timers: BTreeSet::new(),
            random: Random::new(0),
            events: Vec::new(),
            heard: Vec::new(),
            evidence: 0,
            loses_disk: None,
        }
    }

    pub fn id(&self) -> PeerId {
        self.key.public_key()
    }

    pub fn ledger(&self) -> Option<&Ledger> {
        self.replica.as_ref().map(Replica::ledger)
    }

    /// Wants to become a member without an invitation.
    pub fn join(&mut self, now: Duration) -> Vec<MemberEffect> {
        let (key, federation) = (self.key.clone(), self.rules.federation);
        self.with(|replica| {
            let height = replica.ledger().height() + 1;
            replica.submit(now, Transaction::new(&key, federation, Payload::Join { height }))
        })
    }

    /// An honest finding: updates are valid, and their loss is [`LOSS`], plus one for a forced
    /// error.
    fn finding(&self, duty: &AuditDuty) -> Option<AuditFinding> {
        let update = self.ledger()?.exchanges().get(&duty.exchange)?.updates.get(&duty.receipt)?;
        let is_planted = update.receipt.loss_micronats > LOSS;
        Some(if is_planted { AuditFinding::ForcedError } else { AuditFinding::Equal })
    }

    /// Accepts somebody as a member.
    pub fn invite(&mut self, now: Duration, member: PeerId) -> Vec<MemberEffect> {
        let (key, federation) = (self.key.clone(), self.rules.federation);
        self.with(|replica| {
            let height = replica.ledger().height() + 1;
            let invite = Transaction::new(&key, federation, Payload::Invite { member, height });
            replica.submit(now, invite)
        })
    }

    fn with(
        &mut self,
        body: impl FnOnce(&mut Replica<Tendermint>) -> Result<Vec<ReplicaEffect>, ConsensusError>,
    ) -> Vec<MemberEffect> {
        let replica = self.replica.as_mut().expect("it runs");
        let effects = body(replica).unwrap_or_else(|error| panic!("a member stopped: {error}"));
        let mut effects: Vec<_> = effects.into_iter().map(MemberEffect::Replica).collect();
        effects.extend(self.begin_duties().into_iter().map(MemberEffect::Network));
        effects
    }

    /// Everything that takes time: fetching, settling, training.
    fn begin_duties(&mut self) -> Vec<Request<MemberTimer>> {
        let mut requests = Vec::new();
        let Some(replica) = &self.replica else { return requests };
        let duties: BTreeSet<Duty> = replica.duties().into_iter().collect();
        self.busy.retain(|duty| duties.contains(duty));
        for duty in duties {
            if self.busy.insert(duty) {
                let after = Duration::from_millis(10 + self.random.below(200));
                requests.push(Request::SetTimer(MemberTimer::Done(duty), after));
            }
        }
        let audits = if self.habits.audits { replica.audits() } else { Vec::new() };
        for duty in audits.into_iter().filter(|duty| self.audited.insert(duty.receipt)) {
            let after = Duration::from_millis(500);
            requests.push(Request::SetTimer(MemberTimer::Audited(duty), after));
        }
        let next = replica.ledger().first_pending();
        if let (Some(time), true) = (self.habits.training, self.training != Some(next)) {
            self.training = Some(next);
            requests.push(Request::SetTimer(MemberTimer::Trained(next), time));
        }
        requests
    }

    /// The hash of an outer state that depends on the state before and all updates that count.
    fn settle(&self, exchange: u64) -> Hash {
        let ledger = self.ledger().expect("it runs");
        let mut hasher = Hasher::new(Domain::OuterState);
        hasher.update(ledger.outer_state().as_bytes());
        for update in &ledger.exchanges()[&exchange].counted {
            hasher.update(update.update.hash.as_bytes());
        }
        if self.habits.is_byzantine {
            hasher.update(&self.key.public_key().0);
        }
        hasher.finish()
    }
}

const LOSS: u64 = 1;
const MOST_HEARD: usize = 1000;

/// An update that nobody else can have.
fn update_of(member: PeerId, exchange: u64) -> UpdateBlob {
    let mut hasher = Hasher::new(Domain::Update);
    hasher.update(&member.0).update(&exchange.to_le_bytes());
    UpdateBlob { hash: hasher.finish(), size_bytes: 1000 }
}

impl Machine for Member {
    type Timer = MemberTimer;
    type Effect = MemberEffect;

    fn start(&mut self, now: Duration, random: u64) -> Vec<MemberEffect> {
        self.random = Random::new(random);
        let mut ledger = Ledger::new(&self.rules);
        for (block, _) in &self.disk.chain {
            ledger = ledger.apply(block).expect("it was decided").0;
        }
        let consensus = Tendermint::new(self.key.clone(), self.rules.federation, self.rules.quorum);
        let said = self.disk.statements.clone();
        let (key, votes_from) = (self.key.clone(), self.disk.votes_from);
        let mut replica = Replica::new(key, consensus, ledger, said, votes_from, PACE);
        replica.set_challenge(Hash::digest(Domain::Scenario, &random.to_le_bytes()));
        self.replica = Some(replica);
        let log = self.disk.log.clone();
        self.with(|replica| replica.start(now, &log))
    }

    fn receive(&mut self, now: Duration, from: PeerId, message: &[u8]) -> Vec<MemberEffect> {
        self.now = now;
        if self.heard.len() < MOST_HEARD {
            self.heard.push(message.to_vec());
        }
        self.with(|replica| replica.receive(now, from, message))
    }

    fn timer(&mut self, now: Duration, timer: MemberTimer) -> Vec<MemberEffect> {
        self.now = now;
        match timer {
            MemberTimer::Replica(timer) => {
                self.timers.remove(&timer);
                self.with(|replica| replica.timer(now, timer))
            }
            MemberTimer::Done(Duty::Fetch { exchange, receipt, .. }) => {
                self.with(|replica| Ok(replica.hold(exchange, receipt, UpdateSenders::new())))
            }
            MemberTimer::Done(duty @ Duty::Settle { exchange }) => {
                // It may have ended without this member.
                if !self.busy.contains(&duty) {
                    return Vec::new();
                }
                let hash = self.settle(exchange);
                self.with(|replica| replica.state_outer(now, exchange, hash))
            }
            MemberTimer::Audited(duty) => match self.finding(&duty) {
                Some(finding) => self.with(|replica| {
                    replica.state_finding(now, duty.exchange, duty.receipt, finding)
                }),
                None => Vec::new(),
            },
            MemberTimer::Trained(exchange) => {
                // As a node does.
                if !self.replica.as_ref().is_some_and(Replica::is_current) {
                    self.training = None;
                    return Vec::new();
                }
                let update = update_of(self.key.public_key(), exchange);
                let update = TrainedUpdate {
                    exchange,
                    update,
                    steps: 5,
                    tokens: 100,
                    loss_micronats: LOSS,
                    epsilon_millionths: None,
                    requested_batches: 1 + (exchange % 16) as u8,
                    largest_size: u8::MAX,
                    states: vec![Hash([exchange as u8; 32]); exchange as usize % 9],
                    state: Some(Hash([0; 32])),
                    is_fresh: true,
                };
                self.with(|replica| replica.publish(now, update))
            }
        }
    }

    fn perform(&mut self, effect: MemberEffect) -> Vec<Request<MemberTimer>> {
        let effect = match effect {
            MemberEffect::Network(request) => return vec![request],
            MemberEffect::Replica(effect) => effect,
        };
        match effect {
            ReplicaEffect::Broadcast(message) => {
                let members = self.rules.members.iter().map(|member| member.id);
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
            ReplicaEffect::AppendStatement(statement) => {
                self.disk.statements.push(statement);
                Vec::new()
            }
            ReplicaEffect::Sync => {
                self.disk.synced = (self.disk.log.len(), self.disk.statements.len());
                vec![Request::WaitForDisk]
            }
            ReplicaEffect::Store { block, certificate } => {
                assert_eq!(block.height, self.disk.chain.len() as u64 + 1);
                self.disk.chain.push((block, certificate));
                self.disk.log.clear();
                self.disk.synced.0 = 0;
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
            ReplicaEffect::Evidence(_) => {
                self.evidence += 1;
                Vec::new()
            }
        }
    }

    fn crash(&mut self, random: &mut Random) {
        if let Some(votes_from) = self.loses_disk.take() {
            self.disk = Disk { votes_from, ..Disk::default() };
        }
        let mut keep =
            |synced: usize, all: usize| synced + random.below((all - synced) as u64 + 1) as usize;
        let (log, statements) = self.disk.synced;
        self.disk.log.truncate(keep(log, self.disk.log.len()));
        self.disk.statements.truncate(keep(statements, self.disk.statements.len()));
        self.replica = None;
        self.busy.clear();
        self.audited.clear();
        self.training = None;
        self.timers.clear();
    }
}
