//! What one node's replica runs on: its timers, its disk, and crashes between two effects.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_protocol::consensus::{ConsensusError, VoteStep, vote_of};
use neuroshard_protocol::replica::{Replica, ReplicaEffect, ReplicaTimer};
use neuroshard_protocol::{Block, Ledger, Payload, Transaction};

use super::proposer::Engine;
use super::scenario::Millis;
use crate::random::Random;

/// An event's time and serial number.
pub type EventId = (Millis, u64);

pub struct Host {
    pub id: PeerId,
    pub is_honest: bool,
    /// Another host that runs the honest code with the same key, which models equivocation
    /// ("Twins", Bano et al. 2020).
    pub twin: Option<usize>,
    pub replica: Option<Replica<Engine>>,
    pub timers: BTreeMap<ReplicaTimer, EventId>,
    /// Whether its participant has got a ledger since the start.
    pub has_reported: bool,
    pub disk: Disk,
    /// It waits for its disk until this time.
    pub busy_until: Millis,
    /// It crashes after this many more effects.
    pub planned_crash: Option<(usize, Loss)>,
    /// How often it has synced its log.
    pub syncs: u64,
    /// What it has signed and sent in each height, consensus round and step, across crashes.
    votes: BTreeMap<(u64, u32, u8), Option<Hash>>,
    /// How often it has contradicted one of those.
    pub double_votes: u64,
}

/// What survives a crash.
pub struct Disk {
    /// The ledger when the node last stopped, and the height of the last block that it has stored.
    pub ledger: Ledger,
    height: u64,
    pub log: Vec<Vec<u8>>,
    /// How many entries of the log are synced.
    synced: usize,
    pub votes_from: Option<u64>,
}

/// What a crash destroys besides the node's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// A random part of the log entries that were not synced.
    Unsynced,
    /// The whole log, unnoticed.
    Log,
    /// All files. The node abstains afterwards, unless its operator lets it vote at once.
    Disk { votes_at_once: bool },
}

pub enum Event {
    Start,
    Receive(PeerId, Rc<[u8]>),
    Timer(ReplicaTimer),
    State(Vec<Payload>),
    Submit(Box<Transaction>),
}

impl Disk {
    pub fn new(ledger: Ledger) -> Self {
        Self { height: ledger.height(), ledger, log: Vec::new(), synced: 0, votes_from: Some(0) }
    }

    pub fn sync(&mut self) {
        self.synced = self.log.len();
    }

    pub fn store(&mut self, block: &Block) {
        assert_eq!(block.height, self.height + 1, "I1: a node skips or repeats a block");
        self.height = block.height;
        self.truncate_log(0);
    }

    pub fn lose(&mut self, loss: Loss, random: &mut Random) {
        match loss {
            Loss::Unsynced => {
                let unsynced = (self.log.len() - self.synced) as u64;
                self.truncate_log(self.synced + random.below(unsynced + 1) as usize);
            }
            Loss::Log => self.truncate_log(0),
            Loss::Disk { votes_at_once } => {
                *self = Self::new(Ledger::new(self.ledger.rules()));
                self.votes_from = votes_at_once.then_some(0);
            }
        }
    }

    fn truncate_log(&mut self, entries: usize) {
        self.log.truncate(entries);
        self.sync();
    }
}

impl Host {
    pub fn new(id: PeerId, is_honest: bool, ledger: &Ledger) -> Self {
        Self {
            id,
            is_honest,
            twin: None,
            replica: None,
            timers: BTreeMap::new(),
            has_reported: false,
            disk: Disk::new(ledger.clone()),
            busy_until: 0,
            planned_crash: None,
            syncs: 0,
            votes: BTreeMap::new(),
            double_votes: 0,
        }
    }

    /// Drops the replica, which may have decided more of the `blocks` than it has stored.
    pub fn stop(&mut self, blocks: &[(Block, Vec<u8>)]) {
        self.timers.clear();
        self.busy_until = 0;
        let Some(replica) = self.replica.take() else { return };
        let disk = &mut self.disk;
        if replica.ledger().height() == disk.height {
            disk.ledger = replica.ledger().clone();
        }
        for (block, _) in &blocks[disk.ledger.height() as usize..disk.height as usize] {
            disk.ledger = disk.ledger.apply(block).unwrap().0;
        }
    }

    /// Starts over with this ledger, as a node does for a new key.
    pub fn reinstall(&mut self, ledger: &Ledger) {
        self.disk = Disk::new(ledger.clone());
        self.votes.clear();
    }

    /// If the planned crash comes before one of these effects, removes that and the later ones.
    pub fn cut_short(&mut self, effects: &mut Vec<ReplicaEffect>) -> Option<Loss> {
        let (left, loss) = self.planned_crash.take()?;
        if left >= effects.len() {
            self.planned_crash = Some((left - effects.len(), loss));
            return None;
        }
        // The checks need all events of a stored block.
        let is_event = |effect: &&ReplicaEffect| matches!(effect, ReplicaEffect::Happened(_));
        effects.truncate(left + effects[left..].iter().take_while(is_event).count());
        Some(loss)
    }

    /// Records a message that it broadcasts, if that is a vote or a proposal of its own.
    pub fn note_vote(&mut self, message: &[u8]) {
        // Skip the message's kind, height and length.
        let Some(signed) = message.get(13..).filter(|_| message[0] == 0).and_then(vote_of) else {
            return;
        };
        if signed.signature.signer != self.id {
            return;
        }
        let vote = signed.vote;
        let step = match vote.step {
            VoteStep::Propose { .. } => 0,
            VoteStep::Prevote => 1,
            VoteStep::Precommit => 2,
        };
        let first = *self.votes.entry((vote.height, vote.round, step)).or_insert(vote.block);
        self.double_votes += u64::from(first != vote.block);
    }

    /// The first height in which it has voted.
    pub fn first_vote(&self) -> Option<u64> {
        self.votes.first_key_value().map(|((height, ..), _)| *height)
    }

    /// The height of its last block, if it runs.
    pub fn height(&self) -> Option<u64> {
        self.replica.as_ref().map(|replica| replica.ledger().height())
    }

    pub fn handle(
        &mut self,
        now: Millis,
        event: Event,
    ) -> Result<Vec<ReplicaEffect>, ConsensusError> {
        let now = Duration::from_millis(now);
        let replica = self.replica.as_mut().expect("it runs");
        match event {
            Event::Start => replica.start(now, &self.disk.log),
            Event::Receive(from, message) => replica.receive(now, from, &message),
            Event::Timer(timer) => replica.timer(now, timer),
            Event::State(statements) => replica.state(now, statements),
            Event::Submit(transaction) => replica.submit(now, *transaction),
        }
    }
}
