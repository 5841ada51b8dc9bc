//! The replica on a real network, disk and clock. Every call executes the resulting effects before
//! it returns.

pub(super) mod handover;
pub(super) mod local_requests;
pub(super) mod state_sync;

use std::collections::BTreeMap;
use std::mem::take;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use handover::Handover;
use local_requests::{Submissions, Submitter};
use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::consensus::Tendermint;
use neuroshard_protocol::replica::{
    Replica, ReplicaEffect, ReplicaTimer, decided_message, separated_message,
};
use neuroshard_protocol::{Block, CertifiedLedger, Ledger, Payload, Transaction};
use state_sync::SyncedLedger;

use super::tasks::Tasks;
use super::{Clock, NodeSetup, Report};
use crate::address_book::AddressBook;
use crate::p2p::Network;
use crate::status::reporter::Reporter;
use crate::store::Store;
use crate::{Error, LocalEvent};

pub(crate) struct Chain {
    replica: Replica<Tendermint>,
    store: Store,
    /// When each of the replica's timers elapses.
    timers: BTreeMap<ReplicaTimer, Duration>,
    submitted: Submissions,
    handover: Option<Handover>,
    /// See [`Chain::take_has_grown`].
    has_grown: bool,
    dir: PathBuf,
    network: Arc<Network>,
    clock: Clock,
    report: Report,
}

impl Chain {
    pub fn new(
        setup: &NodeSetup,
        replica: Replica<Tendermint>,
        store: Store,
        handover: Option<Handover>,
        network: Arc<Network>,
        clock: Clock,
    ) -> Self {
        Self {
            replica,
            store,
            timers: BTreeMap::new(),
            submitted: Submissions::default(),
            handover,
            has_grown: false,
            dir: setup.dir.clone(),
            network,
            clock,
            report: setup.report.clone(),
        }
    }

    pub fn replica(&self) -> &Replica<Tendermint> {
        &self.replica
    }

    pub fn ledger(&self) -> &Ledger {
        self.replica.ledger()
    }

    pub fn id(&self) -> PeerId {
        self.replica.id()
    }

    pub fn is_member(&self) -> bool {
        self.ledger().members().contains_key(&self.id())
    }

    /// Whether the ledger has advanced since the last call.
    pub fn take_has_grown(&mut self) -> bool {
        take(&mut self.has_grown)
    }

    /// When the next timer elapses.
    pub fn next_timer(&self) -> Option<Duration> {
        self.timers.values().copied().min()
    }

    /// Replays the consensus log of the current height.
    pub fn start(&mut self, log: &[Vec<u8>], reporter: &mut Reporter) -> Result<(), Error> {
        let effects = self.replica.start(Duration::ZERO, log)?;
        self.perform(effects, reporter)
    }

    pub fn receive(
        &mut self,
        from: PeerId,
        message: &[u8],
        reporter: &mut Reporter,
    ) -> Result<(), Error> {
        let effects = self.replica.receive(self.clock.now(), from, message)?;
        self.perform(effects, reporter)
    }

    /// Handles the timers that have elapsed, the earliest first.
    pub fn fire_timers(&mut self, reporter: &mut Reporter) -> Result<(), Error> {
        while let Some((&timer, &at)) = self.timers.iter().min_by_key(|(_, at)| **at)
            && at <= self.clock.now()
        {
            self.timers.remove(&timer);
            let effects = self.replica.timer(self.clock.now(), timer)?;
            self.perform(effects, reporter)?;
        }
        Ok(())
    }

    /// Signs and broadcasts this member's statements.
    pub fn state(
        &mut self,
        now: Duration,
        statements: Vec<Payload>,
        reporter: &mut Reporter,
    ) -> Result<(), Error> {
        let effects = self.replica.state(now, statements)?;
        self.perform(effects, reporter)
    }

    /// Submits a local command's transaction. Its `request` is answered once the outcome is known.
    pub fn submit(
        &mut self,
        transaction: Transaction,
        submitter: Submitter,
        reporter: &mut Reporter,
    ) -> Result<(), Error> {
        self.submitted.add(transaction.clone(), submitter);
        let effects = self.replica.submit(self.clock.now(), transaction)?;
        self.perform(effects, reporter)
    }

    /// Continues from a fetched ledger.
    pub fn adopt(&mut self, synced: SyncedLedger, reporter: &mut Reporter) -> Result<(), Error> {
        let SyncedLedger { ledger, certified } = synced;
        if let Some(handover) = Handover::between(self.ledger(), &ledger, self.id()) {
            self.begin_handover(handover)?;
        }
        self.store.adopt(&certified)?;
        self.has_grown = true;
        let effects = self.replica.adopt(self.clock.now(), ledger)?;
        self.perform(effects, reporter)
    }

    /// The first transfer from this node's account in the blocks from `height` on. `None` also if
    /// a block before it is not stored.
    pub fn first_transfer(&self, height: u64) -> Result<Option<Payload>, Error> {
        let chain = self.store.chain()?;
        let is_own = |it: &Transaction| {
            it.member() == self.id() && matches!(it.payload, Payload::Transfer { .. })
        };
        for height in height..=self.ledger().height() {
            let Some((block, _)) = chain.block(height)? else { break };
            if let Some(transfer) = block.transactions.into_iter().find(is_own) {
                return Ok(Some(transfer.payload));
            }
        }
        Ok(None)
    }

    /// Writes the database again after its file was deleted.
    pub fn restore_database(&self) -> Result<(), Error> {
        self.store.restore_file()
    }

    pub fn owes_handover(&self) -> bool {
        self.handover.is_some()
    }

    /// Asks the validators whether they have this node's last block, if that is due.
    pub fn poll_handover(&mut self, book: &AddressBook, tasks: &mut Tasks) {
        if let Some(handover) = &mut self.handover {
            handover.poll(self.clock.now(), self.replica.ledger(), book, &self.network, tasks);
        }
    }

    pub fn take_handover_poll(&mut self, is_confirmed: bool) {
        if is_confirmed {
            self.handover = None;
            Handover::remove(&self.dir);
        } else if let Some(handover) = &mut self.handover {
            handover.keep_waiting(self.clock.now(), &self.report);
        }
    }

    /// The ledger before the last block, with that block.
    fn certified_ledger(&self) -> Result<Option<CertifiedLedger>, Error> {
        let chain = self.store.chain()?;
        let Some(ledger) = self.replica.previous_ledger() else { return chain.certified() };
        Ok(chain.block(ledger.height() + 1)?.map(|(block, certificate)| CertifiedLedger {
            snapshot: ledger.to_snapshot(),
            block,
            certificate,
        }))
    }

    /// Executes the effects in order.
    fn perform(
        &mut self,
        effects: Vec<ReplicaEffect>,
        reporter: &mut Reporter,
    ) -> Result<(), Error> {
        let now = self.clock.now();
        for effect in effects {
            match effect {
                // A failed send is treated as message loss.
                ReplicaEffect::Broadcast(message) => {
                    let connected = self.network.connected();
                    for (forwarder, wrapped) in self.replica.forward(now, &message, &connected) {
                        _ = self.network.send(forwarder, wrapped);
                    }
                    _ = self.network.broadcast(message);
                }
                ReplicaEffect::Send(to, message) => _ = self.network.send(to, message),
                ReplicaEffect::Forward { from, to, message } => {
                    _ = match self.network.connected().contains(&to) {
                        true => self.network.forward(from, to, message),
                        false => self.network.send(from, separated_message(to)),
                    };
                }
                ReplicaEffect::SetTimer(timer, after) => _ = self.timers.insert(timer, now + after),
                ReplicaEffect::CancelTimer(timer) => _ = self.timers.remove(&timer),
                ReplicaEffect::CancelConsensusTimers => {
                    self.timers.retain(|timer, _| !matches!(timer, ReplicaTimer::Consensus(_)));
                }
                ReplicaEffect::AppendLog(entry) => self.store.append_log(entry),
                ReplicaEffect::Sync => self.store.sync()?,
                ReplicaEffect::Store { block, certificate } => {
                    self.store_block(&block, &certificate, reporter)?;
                }
                ReplicaEffect::SendBlocks { to, heights: (first, last) } => {
                    let chain = self.store.chain()?;
                    // A member that gets no blocks falls back on state sync.
                    let blocks = (first..=last).map_while(|height| chain.block(height).transpose());
                    let encode = |(block, certificate)| decided_message(block, certificate);
                    self.network.reply(to, blocks.map(|stored| stored.map(encode)))?;
                }
                ReplicaEffect::VoteFrom(height) => {
                    self.store.set_votes_from(height)?;
                    (self.report)(LocalEvent::VotesAgain { height }.into());
                }
                ReplicaEffect::Happened(event) => reporter.note_event(&self.replica, &event),
            }
        }
        Ok(())
    }

    fn store_block(
        &mut self,
        block: &Block,
        certificate: &[u8],
        reporter: &mut Reporter,
    ) -> Result<(), Error> {
        if let Some(before) = self.replica.previous_ledger()
            && let Some(handover) = Handover::between(before, self.ledger(), self.id())
        {
            self.begin_handover(handover)?;
        }
        self.store.store(block, certificate, self.replica.previous_ledger())?;
        self.has_grown = true;
        reporter.note_block(block);
        self.submitted.confirm(block, self.replica.ledger())
    }

    /// Must precede storing the block or the ledger that ends the membership.
    fn begin_handover(&mut self, handover: Handover) -> Result<(), Error> {
        handover.write(&self.dir)?;
        self.handover = Some(handover);
        Ok(())
    }
}
