//! A node's replica of the chain: the ledger, the mempool and the consensus engine.
//!
//! A [`Replica`] is a pure state machine like all of `protocol`. The node gives it messages, elapsed
//! timers and what its trainer has done, each with the time since the node started. The replica
//! returns [`ReplicaEffect`]s, which the node must carry out in their order.
//!
//! * `chain`: the ledger with the mempool; it builds and checks blocks.
//! * `statements`: what this member says, and never says twice. `broadcast` tells the others.
//! * `round_timeout`: how long to wait for stragglers.
//! * [`Duty`]: what the ledger waits for from this member.
//! * `catch_up`: blocks that the other members have decided without this one.
//! * `forwarding`: votes for members that this one has no connection to.
//! * `challenge`: how far such members are.
//! * `abstention`: when a member votes again that has lost its files.

#![forbid(unsafe_code)]
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod abstention;
mod broadcast;
mod catch_up;
mod chain;
mod challenge;
mod duty;
mod forwarding;
mod mempool;
mod message;
mod round_timeout;
mod statements;

use std::sync::Arc;
use std::time::Duration;

use super::consensus::{Consensus, ConsensusError};
use super::{AuditFinding, Block, Ledger, LedgerEvent, Payload, Transaction, consensus};
use crate::crypto::{Hash, PeerId, SigningKey};
use abstention::Abstention;
use catch_up::CatchUp;
use chain::Chain;
pub use duty::{AuditDuty, Duty};
use forwarding::Forwarding;
pub use forwarding::separated_message;
use message::Message;
pub use message::{MAX_MESSAGE_BYTES, decided_message};
use round_timeout::RoundTimeout;
use statements::Statements;
pub use statements::{TrainedUpdate, UpdateSenders};

/// How fast a replica works. The members may have different values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// Time between a decision and the next block.
    pub block_interval: Duration,
    /// How often the replica tells the others how far it is, and repeats what they may have missed.
    pub announce_interval: Duration,
    /// How long to wait for the updates of the first exchange, when nothing is known about the
    /// speed of the members.
    pub first_wait: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            block_interval: Duration::from_millis(200),
            announce_interval: Duration::from_secs(1),
            first_wait: Duration::from_secs(600),
        }
    }
}

/// What the node must do, in this order. If it cannot do `AppendLog`, `AppendStatement`, `Sync` or
/// `Store`, it must stop: then it could contradict itself after a crash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaEffect {
    /// Send a message to all other members.
    Broadcast(Vec<u8>),
    /// Send a message to one member.
    Send(PeerId, Vec<u8>),
    /// Send a message of another member on to `to`, if it is connected now. If not, send a
    /// [`separated_message`] to `from`.
    Forward {
        /// Whose message it is.
        from: PeerId,
        /// The receiver.
        to: PeerId,
        /// The message.
        message: Vec<u8>,
    },
    /// Call [`Replica::timer`] after this time. A timer that is set again starts again.
    SetTimer(ReplicaTimer, Duration),
    /// Forget a timer.
    CancelTimer(ReplicaTimer),
    /// Forget all timers of the consensus engine.
    CancelConsensusTimers,
    /// Append an entry to the log of the current height.
    AppendLog(Vec<u8>),
    /// Append a statement of this member to its file.
    AppendStatement(Transaction),
    /// Wait until both files are on the disk.
    Sync,
    /// Store a decided block and its certificate on the disk. Then delete the log.
    Store {
        /// The block.
        block: Block,
        /// The proof that it was decided.
        certificate: Vec<u8>,
    },
    /// Send stored blocks to a member, each as a [`decided_message`].
    SendBlocks {
        /// Who asks.
        to: PeerId,
        /// Heights of the first and the last block.
        heights: (u64, u64),
    },
    /// Remember on the disk that this member votes from this height on.
    VoteFrom(u64),
    /// A block has changed the ledger.
    Happened(LedgerEvent),
    /// A validator has signed two contradicting votes; see [`consensus::convict`].
    Evidence(Vec<u8>),
}

/// A timer of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReplicaTimer {
    /// Of the consensus engine.
    Consensus(consensus::Timer),
    /// The next block may begin.
    NextBlock,
    /// Time to tell the others how far this replica is.
    Announce,
    /// Time to state which updates this member has.
    StateHeld,
}

/// A node's copy of the chain.
pub struct Replica<O> {
    key: Arc<SigningKey>,
    pace: Pace,
    consensus: O,
    abstention: Abstention,
    /// Statements that wait until the member votes again.
    withheld: Vec<Transaction>,
    chain: Chain,
    /// Whether the consensus engine works on the next block.
    is_deciding: bool,
    /// Height of the last block that the consensus engine has worked on.
    ordered_height: u64,
    /// When the last block was decided.
    decided_at: Duration,
    /// The height at the last announcement, and how many intervals it was the same since it was sent.
    announced: Option<(u64, u32)>,
    statements: Statements,
    round_timeout: RoundTimeout,
    catch_up: CatchUp,
    forwarding: Forwarding,
    challenge: Option<Hash>,
}

type Outcome = Result<Vec<ReplicaEffect>, ConsensusError>;

impl<O: Consensus> Replica<O> {
    /// The replica of the member with this key. `ledger` is the state after the last stored block,
    /// and `statements` are those that were appended to the member's file. `votes_from` is the last
    /// height of [`ReplicaEffect::VoteFrom`], 0 for a key that has never signed anything, and `None` if the
    /// files of the member are lost.
    pub fn new(
        key: Arc<SigningKey>,
        consensus: O,
        ledger: Ledger,
        statements: Vec<Transaction>,
        votes_from: Option<u64>,
        pace: Pace,
    ) -> Self {
        Self {
            statements: Statements::new(key.clone(), ledger.rules().federation, statements),
            round_timeout: RoundTimeout::new(pace.first_wait),
            catch_up: CatchUp::default(),
            forwarding: Forwarding::default(),
            challenge: None,
            abstention: Abstention::new(votes_from),
            withheld: Vec::new(),
            chain: Chain::new(ledger),
            is_deciding: false,
            ordered_height: 0,
            decided_at: Duration::ZERO,
            announced: None,
            key,
            pace,
            consensus,
        }
    }

    /// Begins. `log` is the log of the height after the last stored block, as it was found.
    pub fn start(&mut self, now: Duration, log: &[Vec<u8>]) -> Outcome {
        let mut effects = vec![ReplicaEffect::SetTimer(ReplicaTimer::Announce, Duration::ZERO)];
        // Who decides alone asks nobody.
        self.check_current();
        for transaction in self.statements.all() {
            self.chain.add(transaction, now);
        }
        if !log.is_empty() {
            effects.extend(self.start_height(now, log)?);
        }
        effects.extend(self.continue_chain(now)?);
        Ok(effects)
    }

    /// Takes a message of another member. Any bytes are allowed.
    pub fn receive(&mut self, now: Duration, from: PeerId, message: &[u8]) -> Outcome {
        let Some(message) = Message::decode(message) else { return Ok(Vec::new()) };
        match message {
            Message::Consensus { height, message } => {
                self.receive_vote(now, from, height, &message)
            }
            Message::Transactions(transactions) => {
                transactions.into_iter().for_each(|transaction| self.chain.add(transaction, now));
                self.continue_chain(now)
            }
            Message::Height(height) => {
                self.hear_height(from, height);
                Ok(self.request_blocks(now, from, height))
            }
            Message::Request { height } => Ok(self.serve_blocks(now, from, height)),
            Message::Decided { block, certificate } => {
                self.receive_decided(now, from, block, certificate)
            }
            Message::Forward { to, message } => Ok(self.pass_on(from, to, message)),
            Message::Challenge { from: asker, challenge } => {
                Ok(self.serve_challenge(from, asker, challenge))
            }
            Message::SignedHeight { height, signature } => {
                self.receive_signed_height(height, &signature);
                Ok(Vec::new())
            }
            Message::Separated { from: other } => {
                self.hear_separated(now, from, other);
                Ok(Vec::new())
            }
        }
    }

    /// A timer has elapsed.
    pub fn timer(&mut self, now: Duration, timer: ReplicaTimer) -> Outcome {
        match timer {
            ReplicaTimer::Consensus(timer) => {
                let effects = self.consensus.timer(timer, &mut self.chain)?;
                self.follow(now, effects)
            }
            ReplicaTimer::NextBlock => self.continue_chain(now),
            ReplicaTimer::Announce => self.announce(now),
            ReplicaTimer::StateHeld => {
                let held = self.statements.take_held(&self.chain.ledger);
                self.say(now, held)
            }
        }
    }

    /// The member has trained and has an update for an exchange. A second update for the same
    /// exchange is ignored, also after a restart.
    pub fn publish(&mut self, now: Duration, update: TrainedUpdate) -> Outcome {
        let new = self.statements.publish(update, &self.chain.ledger);
        self.say(now, new.into_iter().collect())
    }

    /// The member has the bytes of the update with this receipt, and they decode. `senders`: from whom they came.
    pub fn hold(
        &mut self,
        exchange: u64,
        receipt: Hash,
        senders: UpdateSenders,
    ) -> Vec<ReplicaEffect> {
        self.statements.hold(exchange, receipt, senders);
        // Other updates come at nearly the same time, and one statement is enough for all.
        vec![ReplicaEffect::SetTimer(ReplicaTimer::StateHeld, HELD_DELAY)]
    }

    /// The member has computed the outer state after an exchange.
    pub fn state_outer(&mut self, now: Duration, exchange: u64, hash: Hash) -> Outcome {
        let new = self.statements.state_outer(exchange, hash);
        self.say(now, new.into_iter().collect())
    }

    /// The member has computed an update again.
    pub fn state_finding(
        &mut self,
        now: Duration,
        exchange: u64,
        receipt: Hash,
        finding: AuditFinding,
    ) -> Outcome {
        let secret = self.drawn_secret(exchange, &receipt);
        let payload = Payload::Audited { exchange, receipt, finding, secret };
        let said = Transaction::new(&self.key, self.ledger().rules().federation, payload);
        match self.ledger().check(&said) {
            Err(refusal) if !refusal.is_early() => Ok(Vec::new()),
            _ => self.say(now, vec![said]),
        }
    }

    /// Contradicts auditors of this member's updates that cannot have computed them.
    pub fn contest_findings(&mut self, now: Duration) -> Outcome {
        let mut contested = self.statements.contest(&self.chain.ledger);
        contested.retain(|transaction| !self.chain.mempool.contains(&transaction.id()));
        self.say(now, contested)
    }

    /// Puts a transaction into the pool and sends it to the others: an invitation, or that the
    /// member leaves.
    pub fn submit(&mut self, now: Duration, transaction: Transaction) -> Outcome {
        self.say(now, vec![transaction])
    }

    /// Goes on from a later ledger, which [`CertifiedLedger::verify`](super::CertifiedLedger::verify)
    /// has accepted, and which the node has stored. Does nothing if this replica is further.
    pub fn adopt(&mut self, now: Duration, ledger: Ledger) -> Outcome {
        if ledger.height() <= self.chain.ledger.height() {
            return Ok(Vec::new());
        }
        self.chain.adopt(ledger);
        self.decided_at = now;
        self.check_current();
        self.round_timeout.observe(now, &self.chain.ledger, self.catch_up.is_current());
        let mut effects = vec![ReplicaEffect::CancelConsensusTimers];
        // At once, so that the consensus engine does not decide about a block that is over.
        effects.extend(self.start_height(now, &[])?);
        Ok(effects)
    }

    /// The ledger before the last block. The last block proves its root to others. `None` until this
    /// replica has applied a block.
    pub fn previous_ledger(&self) -> Option<&Ledger> {
        self.chain.previous.as_ref()
    }

    /// The ledger after the last decided block.
    pub fn ledger(&self) -> &Ledger {
        &self.chain.ledger
    }

    /// Whether this member votes on the next block, if it is a validator. Not for some blocks after it has lost its
    /// files.
    pub fn is_voting(&self) -> bool {
        self.abstention.votes(self.chain.ledger.height().saturating_add(1))
    }

    /// Who this member is.
    pub fn id(&self) -> PeerId {
        self.key.public_key()
    }

    /// Begins the next block if there is something to say, and it is time.
    fn continue_chain(&mut self, now: Duration) -> Outcome {
        if self.is_deciding || !self.chain.wants_block() {
            return Ok(Vec::new());
        }
        let due = self.decided_at + self.pace.block_interval;
        if self.chain.ledger.height() > 0 && now < due {
            return Ok(vec![ReplicaEffect::SetTimer(ReplicaTimer::NextBlock, due - now)]);
        }
        self.start_height(now, &[])
    }

    fn start_height(&mut self, now: Duration, log: &[Vec<u8>]) -> Outcome {
        // This program does not know the rules of the next block, so it must not vote about it.
        if self.chain.ledger.check_version().is_err() {
            return Ok(Vec::new());
        }
        self.is_deciding = true;
        let ledger = &self.chain.ledger;
        let (height, validators) = (ledger.height().saturating_add(1), ledger.validators());
        self.ordered_height = height;
        let begins = self.abstention.begin(height, self.is_level(None));
        self.consensus.set_voting(self.abstention.votes(height));
        let effects = self.consensus.start_height(height, &validators, log, &mut self.chain)?;
        let mut all: Vec<_> = begins.map(ReplicaEffect::VoteFrom).into_iter().collect();
        all.extend(self.follow(now, effects)?);
        Ok(all)
    }

    /// Takes a message of the consensus engine, which belongs to a block with this height.
    fn receive_vote(
        &mut self,
        now: Duration,
        from: PeerId,
        height: u64,
        message: &[u8],
    ) -> Outcome {
        let effects = self.consensus.receive(from, message, &mut self.chain)?;
        let mut effects = self.follow(now, effects)?;
        let next = self.chain.ledger.height().saturating_add(1);
        if height == next && !self.is_deciding && self.chain.is_validator(&from) {
            // Others have something to say that has not arrived here. The consensus engine has kept the
            // message.
            effects.extend(self.start_height(now, &[])?);
        } else if height > next {
            effects.extend(self.request_blocks(now, from, height.saturating_sub(1)));
        }
        Ok(effects)
    }

    /// Turns the effects of the consensus engine into those of the replica.
    fn follow(&mut self, now: Duration, effects: Vec<consensus::Effect>) -> Outcome {
        let mut all = Vec::with_capacity(effects.len());
        for effect in effects {
            // After a decision, the consensus engine still helps others with that block.
            let height = self.ordered_height;
            let wrap = |message| Message::Consensus { height, message }.encode();
            all.push(match effect {
                consensus::Effect::Broadcast(message) => ReplicaEffect::Broadcast(wrap(message)),
                consensus::Effect::Send(to, message) => ReplicaEffect::Send(to, wrap(message)),
                consensus::Effect::SetTimer(timer, after) => {
                    ReplicaEffect::SetTimer(ReplicaTimer::Consensus(timer), after)
                }
                consensus::Effect::CancelTimer(timer) => {
                    ReplicaEffect::CancelTimer(ReplicaTimer::Consensus(timer))
                }
                consensus::Effect::CancelAllTimers => ReplicaEffect::CancelConsensusTimers,
                consensus::Effect::Append(entry) => ReplicaEffect::AppendLog(entry),
                consensus::Effect::Sync => ReplicaEffect::Sync,
                consensus::Effect::Evidence(evidence) => ReplicaEffect::Evidence(evidence),
                consensus::Effect::Decided { block, certificate } => {
                    all.extend(self.decide(now, block, certificate)?);
                    continue;
                }
            });
        }
        Ok(all)
    }

    /// Applies a decided block.
    fn decide(&mut self, now: Duration, block: Block, certificate: Vec<u8>) -> Outcome {
        let height = block.height;
        self.abstention.check(height, &certificate, self.id())?;
        let refused = |_| ConsensusError::DecisionRefused { height };
        let events = self.chain.apply(&block).map_err(refused)?;
        self.is_deciding = false;
        self.decided_at = now;
        self.check_current();
        self.round_timeout.observe(now, &self.chain.ledger, self.catch_up.is_current());
        let mut effects = vec![ReplicaEffect::Store { block, certificate }];
        effects.extend(events.into_iter().map(ReplicaEffect::Happened));
        effects.push(ReplicaEffect::SetTimer(ReplicaTimer::NextBlock, self.pace.block_interval));
        Ok(effects)
    }
}

/// How long a replica waits for more updates before it states which ones it has.
const HELD_DELAY: Duration = Duration::from_millis(20);
