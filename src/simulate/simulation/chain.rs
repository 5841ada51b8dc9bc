//! The federation's real ledger and straggler timer, on the virtual clock.
//!
//! Consensus is instantaneous, so all nodes see each block at the same time and share one timer.
//! Audits are off, and nothing here reads hashes, losses or keys, so those are placeholders.

use std::time::Duration;

use crate::aggregate::{DriftMonitor, UpdateSample};
use crate::crypto::{Hash, PeerId};
use crate::protocol::participant::{StragglerTimer, UpdateKey};
use crate::protocol::{
    ArithmeticId, BlobRef, ByzantineFraction, ExchangePlan, Ledger, MemberRecord, Payload, Receipt,
    UpdateScale, WorkResult,
};
use crate::simulate::network::{Arrival, Nanos};
use crate::simulate::scenario::Scenario;

/// The ledger, and the statements that the clusters' nodes make to it.
#[derive(Debug)]
pub struct Chain {
    ledger: Ledger,
    timer: StragglerTimer,
    /// When the nodes stop waiting for stragglers.
    late_at: Option<Nanos>,
    /// The statements for the next block.
    mempool: Vec<(PeerId, Payload)>,
    /// By author: the stake of the nodes that hold its update.
    holding: Vec<u64>,
    /// By node: the receipts whose updates it holds but has not stated yet, with its votes.
    unstated: Vec<Vec<(Hash, UpdateScale)>>,
    /// By cluster.
    is_honest: Vec<bool>,
    monitors: [DriftMonitor; MONITORS],
    /// By author and monitor: the votes on the scale of its update.
    votes: Vec<[UpdateScale; MONITORS]>,
}

/// The honest nodes share this many drift monitors, so that the cost is linear in their number.
pub const MONITORS: usize = 4;

/// The identity of a cluster.
pub fn id(cluster: usize) -> PeerId {
    PeerId::from_index(cluster as u64)
}

impl Chain {
    /// The chain at genesis.
    pub fn new(scenario: &Scenario) -> Self {
        let rules = &scenario.rules();
        Self {
            ledger: Ledger::new(rules),
            timer: StragglerTimer::default(),
            late_at: None,
            mempool: Vec::new(),
            holding: vec![0; rules.members.len()],
            unstated: vec![Vec::new(); rules.members.len()],
            is_honest: scenario.members().map(|it| it.config.attack.is_none()).collect(),
            monitors: std::array::from_fn(|_| DriftMonitor::new(&scenario.aggregate)),
            votes: vec![[UpdateScale::FULL; MONITORS]; rules.members.len()],
        }
    }

    /// The ledger after the last block.
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// A cluster's record. Every cluster is a founder, and stays a member.
    pub fn member(&self, cluster: usize) -> &MemberRecord {
        &self.ledger.members()[&id(cluster)]
    }

    /// The weight that the ledger will give to a cluster's update of one batch per step.
    pub fn weight(&self, cluster: usize) -> u64 {
        let is_trusted = self.ledger.byzantine_fraction() == ByzantineFraction::ZERO;
        if is_trusted { 1 } else { self.member(cluster).stake }
    }

    /// When the next block is due even if nothing else happens.
    pub fn wake_at(&self) -> Option<Nanos> {
        self.late_at
    }

    /// States whether a cluster's trainer runs, unless the ledger knows that.
    pub fn announce(&mut self, cluster: usize, is_running: bool) {
        let known = &self.member(cluster).trainer;
        if known.is_running != is_running {
            let (sequence, replays) = (known.sequence, known.replays);
            self.mempool.push((id(cluster), Payload::Trainer { sequence, is_running, replays }));
        }
    }

    /// Submits the receipt for a cluster's update, and shows the monitors its `samples`.
    pub fn publish(
        &mut self,
        cluster: usize,
        plan: &ExchangePlan,
        span_start: u64,
        bytes: u64,
        samples: Vec<UpdateSample>,
    ) {
        let placeholder = self.ledger.rules().outer_state;
        let receipt = Receipt {
            exchange: plan.exchange,
            span_start,
            outer_state: placeholder,
            arithmetic: ArithmeticId::default(),
            batches: 1,
            requested_batches: 1,
            largest_size: 0,
            result: WorkResult {
                update: BlobRef { hash: placeholder, size_bytes: bytes },
                losses: vec![0; plan.steps as usize],
                execution_key: Some(id(cluster)),
                epsilon_millionths: None,
            },
        };
        let key = UpdateKey::new(id(cluster), &receipt);
        for (monitor, sample) in samples.into_iter().enumerate() {
            self.votes[cluster][monitor] =
                self.monitors[monitor].observe(&self.ledger, key, sample);
        }
        self.mempool.push((id(cluster), Payload::Receipt(receipt)));
    }

    /// Notes that a node has a valid update. The nodes' `Held` statements are batched until an
    /// update becomes available, because earlier ones would cost blocks and decide nothing.
    pub fn hold(&mut self, Arrival { author, node }: Arrival) {
        let Some(update) = self.ledger.pending().get(&id(author)) else { return };
        let vote = match (self.is_honest[node], self.is_honest[author]) {
            (true, _) => self.votes[author][node % MONITORS],
            // Attackers vote for each other, and against everybody else.
            (false, false) => UpdateScale::FULL,
            (false, true) => UpdateScale(0),
        };
        self.unstated[node].push((update.id, vote));
        let before = self.holding[author];
        self.holding[author] += self.member(node).stake;
        let (quorum, all) = (self.ledger.rules().quorum, self.ledger.all_stake());
        if quorum.is_reached(before, all) || !quorum.is_reached(self.holding[author], all) {
            return;
        }
        let exchange = self.ledger.open_exchange();
        for (node, votes) in self.unstated.iter_mut().enumerate() {
            if !votes.is_empty() {
                votes.sort_unstable();
                let receipts = votes.iter().map(|(id, _)| *id).collect();
                let scales = votes.drain(..).filter(|(_, it)| *it < UpdateScale::FULL).collect();
                let held = Payload::Held { exchange, receipts, received: Vec::new(), scales };
                self.mempool.push((id(node), held));
            }
        }
    }

    /// Commits the statements so far, and those that are due at `now`.
    pub fn commit(&mut self, now: Nanos) {
        let exchange = self.ledger.open_exchange();
        self.apply_block(now);
        if self.late_at.is_some_and(|at| at <= now) {
            self.all_state(&Payload::Late { exchange });
            self.apply_block(now);
        }
        let open = self.ledger.open_exchange();
        if open == exchange {
            return;
        }
        self.holding.fill(0);
        self.unstated.iter_mut().for_each(Vec::clear);
        // Without snapshots the ledger's history would fill up.
        if self.ledger.is_snapshot_due(open) {
            let hash = self.ledger.rules().outer_state;
            let blob = BlobRef { hash, size_bytes: 0 };
            self.all_state(&Payload::Snapshot { exchange: open, blob, states: vec![hash] });
        }
    }

    fn all_state(&mut self, payload: &Payload) {
        self.mempool.extend(self.ledger.members().keys().map(|id| (*id, payload.clone())));
    }

    fn apply_block(&mut self, now: Nanos) {
        if !self.mempool.is_empty() {
            let statements = self.mempool.iter().map(|(id, payload)| (*id, payload));
            self.ledger.apply_unsigned(self.ledger.last_block(), statements);
            self.mempool.clear();
        } else if self.ledger.height() > 0 {
            return;
        }
        let deadline = self.timer.deadline(Duration::from_nanos(now), &self.ledger, |_| false);
        self.late_at = deadline.map(|at| at.as_nanos().try_into().unwrap_or(Nanos::MAX));
    }
}
