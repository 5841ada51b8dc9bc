//! A validator as the network drives it: a `Consensus`, a disk, and the exchange of decided blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_protocol::consensus::{
    Application, Consensus, ConsensusError, Effect, Tendermint, Timer, VoteStep, vote_of,
};
use neuroshard_protocol::{Block, Validator};

use crate::network::{Machine, Random, Request};

pub const FEDERATION: Hash = Hash([7; 32]);
/// The time between a decision and the next height.
const BLOCK_PACE: Duration = Duration::from_secs(1);

/// How a validator behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behaviour {
    Honest,
    /// Runs the honest code, but is one of two with the same key.
    Twin,
    /// Proposes blocks that the others reject.
    InvalidBlocks,
    /// Starts with an empty log after a crash.
    ForgetsLog,
}

/// The validators, from each height on.
pub type Schedule = BTreeMap<u64, Vec<Validator>>;

pub struct ValidatorNode {
    key: Arc<SigningKey>,
    behaviour: Behaviour,
    schedule: Arc<Schedule>,
    pub disk: Disk,
    consensus: Tendermint,
    application: Blocks,
    timers: BTreeSet<Timer>,
    /// The current height was decided without this validator: there may be more blocks.
    is_behind: bool,
    pub notes: Notes,
}

/// What survives a crash.
#[derive(Default)]
pub struct Disk {
    log: Vec<Vec<u8>>,
    /// The synced log entries, which survive any crash.
    synced: usize,
    pub chain: Vec<(Block, Vec<u8>)>,
}

/// Observations for the test. They survive crashes.
#[derive(Default)]
pub struct Notes {
    /// Everything that the validator signed and sent: what, in which height, round and step.
    votes: BTreeMap<(u64, u32, u8), Hash>,
    pub double_votes: u64,
    pub evidence: BTreeSet<Vec<u8>>,
    pub syncs: u64,
}

/// The content of the blocks: the root of the ledger is a random number here.
#[derive(Default)]
struct Blocks {
    height: u64,
    parent: Option<Hash>,
    random: Option<Random>,
    builds_invalid: bool,
}

impl Application for Blocks {
    fn build(&mut self) -> Block {
        let mut ledger = Hash([0; 32]);
        let number = self.random.as_mut().expect("started").bits64();
        ledger.0[..8].copy_from_slice(&number.to_le_bytes());
        ledger.0[31] = u8::from(self.builds_invalid);
        let parent = self.parent.unwrap_or(FEDERATION);
        Block { height: self.height, parent, ledger, transactions: Vec::new() }
    }

    fn check(&mut self, block: &Block) -> bool {
        let follows = block.parent == self.parent.unwrap_or(FEDERATION);
        follows && block.height == self.height && block.ledger.0[31] == 0
    }
}

/// What validators send to each other.
#[derive(BorshSerialize, BorshDeserialize)]
enum Packet {
    Consensus(Vec<u8>),
    /// Announces the sender's chain length.
    Length(u64),
    /// Requests the block of this height.
    Request(u64),
    Decided(Block, Vec<u8>),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValidatorTimer {
    Consensus(Timer),
    NextHeight,
    Announce,
}

pub enum ValidatorEffect {
    Consensus(Effect),
    Network(Request<ValidatorTimer>),
}

impl ValidatorNode {
    pub fn new(key: Arc<SigningKey>, behaviour: Behaviour, schedule: Arc<Schedule>) -> Self {
        Self {
            consensus: Tendermint::new(key.clone(), FEDERATION),
            key,
            behaviour,
            schedule,
            disk: Disk::default(),
            application: Blocks::default(),
            timers: BTreeSet::new(),
            is_behind: false,
            notes: Notes::default(),
        }
    }

    pub fn is_honest(&self) -> bool {
        self.behaviour != Behaviour::Twin
    }

    /// The validators of a height.
    pub fn members(&self, height: u64) -> &[Validator] {
        self.schedule.range(..=height).next_back().expect("there are members").1
    }

    fn start_height(&mut self) -> Vec<ValidatorEffect> {
        let height = self.disk.chain.len() as u64 + 1;
        self.application.height = height;
        self.application.parent = self.disk.chain.last().map(|(block, _)| block.id());
        self.application.builds_invalid = self.behaviour == Behaviour::InvalidBlocks;
        let members = self.members(height).to_vec();
        let log = &self.disk.log;
        let effects = self.consensus.start_height(height, &members, log, &mut self.application);
        self.effects(effects)
    }

    fn effects(&mut self, effects: Result<Vec<Effect>, ConsensusError>) -> Vec<ValidatorEffect> {
        match effects {
            Ok(effects) => effects.into_iter().map(ValidatorEffect::Consensus).collect(),
            // A twin's log contradicts itself if it has seen the other twin's votes. An attacker
            // ignores that.
            Err(_) if !self.is_honest() => {
                self.disk.log.clear();
                self.disk.synced = 0;
                self.consensus = Tendermint::new(self.key.clone(), FEDERATION);
                self.start_height()
            }
            Err(error) => panic!("an honest validator stopped: {error}"),
        }
    }

    /// Records the validator's votes. An honest one never equivocates.
    fn note(&mut self, message: &[u8]) {
        let Some(vote) = vote_of(message) else { return };
        if vote.signature.signer != self.key.public_key() {
            return;
        }
        let vote = vote.vote;
        let step = match vote.step {
            VoteStep::Propose { .. } => 0,
            VoteStep::Prevote => 1,
            VoteStep::Precommit => 2,
        };
        let block = vote.block.unwrap_or(Hash([0; 32]));
        let before = *self.notes.votes.entry((vote.height, vote.round, step)).or_insert(block);
        self.notes.double_votes += u64::from(before != block);
    }
}

fn packet(packet: &Packet) -> Vec<u8> {
    borsh::to_vec(packet).expect("memory")
}

impl Machine for ValidatorNode {
    type Timer = ValidatorTimer;
    type Effect = ValidatorEffect;

    fn start(&mut self, _: Duration, random: u64) -> Vec<ValidatorEffect> {
        self.consensus = Tendermint::new(self.key.clone(), FEDERATION);
        self.application = Blocks { random: Some(Random::new(random)), ..Blocks::default() };
        let mut effects = self.start_height();
        let announce = Request::SetTimer(ValidatorTimer::Announce, BLOCK_PACE);
        effects.push(ValidatorEffect::Network(announce));
        effects
    }

    fn receive(&mut self, _: Duration, from: PeerId, message: &[u8]) -> Vec<ValidatorEffect> {
        let send = |reply| vec![ValidatorEffect::Network(Request::Send(from, packet(&reply)))];
        let height = self.disk.chain.len() as u64 + 1;
        let application = &mut self.application;
        let effects = match Packet::try_from_slice(message) {
            Ok(Packet::Consensus(message)) => self.consensus.receive(from, &message, application),
            Ok(Packet::Decided(block, certificate)) => {
                let effects = self.consensus.receive_decided(block, &certificate, application);
                let mut effects = self.effects(effects);
                if !effects.is_empty() {
                    self.is_behind = true;
                    effects.extend(send(Packet::Request(height + 1)));
                }
                return effects;
            }
            Ok(Packet::Length(length)) if length >= height => return send(Packet::Request(height)),
            Ok(Packet::Request(wanted)) if (1..height).contains(&wanted) => {
                let (block, certificate) = self.disk.chain[wanted as usize - 1].clone();
                return send(Packet::Decided(block, certificate));
            }
            _ => return Vec::new(),
        };
        self.effects(effects)
    }

    fn timer(&mut self, _: Duration, timer: ValidatorTimer) -> Vec<ValidatorEffect> {
        match timer {
            ValidatorTimer::Consensus(timer) => {
                self.timers.remove(&timer);
                let effects = self.consensus.timer(timer, &mut self.application);
                self.effects(effects)
            }
            ValidatorTimer::NextHeight => self.start_height(),
            ValidatorTimer::Announce => {
                let length = packet(&Packet::Length(self.disk.chain.len() as u64));
                let again = Request::SetTimer(ValidatorTimer::Announce, BLOCK_PACE);
                [Request::Broadcast(length), again].map(ValidatorEffect::Network).into()
            }
        }
    }

    fn perform(&mut self, effect: ValidatorEffect) -> Vec<Request<ValidatorTimer>> {
        let effect = match effect {
            ValidatorEffect::Network(request) => return vec![request],
            ValidatorEffect::Consensus(effect) => effect,
        };
        match effect {
            Effect::Broadcast(message) => {
                self.note(&message);
                vec![Request::Broadcast(packet(&Packet::Consensus(message)))]
            }
            Effect::Send(peer, message) => {
                vec![Request::Send(peer, packet(&Packet::Consensus(message)))]
            }
            Effect::SetTimer(timer, after) => {
                self.timers.insert(timer);
                vec![Request::SetTimer(ValidatorTimer::Consensus(timer), after)]
            }
            Effect::CancelTimer(timer) => {
                self.timers.remove(&timer);
                vec![Request::CancelTimer(ValidatorTimer::Consensus(timer))]
            }
            Effect::CancelAllTimers => {
                let timers = std::mem::take(&mut self.timers).into_iter();
                timers.map(|t| Request::CancelTimer(ValidatorTimer::Consensus(t))).collect()
            }
            Effect::Append(entry) => {
                self.disk.log.push(entry);
                Vec::new()
            }
            Effect::Sync => {
                self.disk.synced = self.disk.log.len();
                self.notes.syncs += 1;
                Vec::new()
            }
            Effect::Decided { block, certificate } => {
                self.disk.chain.push((block, certificate));
                self.disk.log.clear();
                self.disk.synced = 0;
                let is_behind = std::mem::take(&mut self.is_behind);
                let pause = if is_behind { Duration::ZERO } else { BLOCK_PACE };
                vec![Request::SetTimer(ValidatorTimer::NextHeight, pause)]
            }
            Effect::Evidence(evidence) => {
                self.notes.evidence.insert(evidence);
                Vec::new()
            }
        }
    }

    fn crash(&mut self, random: &mut Random) {
        let unsynced = self.disk.log.len() - self.disk.synced;
        let kept = self.disk.synced + random.below(unsynced as u64 + 1) as usize;
        self.disk.log.truncate(kept);
        if self.behaviour == Behaviour::ForgetsLog {
            self.disk.log.clear();
            self.disk.synced = 0;
        }
        self.timers.clear();
        self.is_behind = false;
    }
}
