//! The federation's real ledger, which assigns data, learning rates and spans, and decides the
//! weights and scales of updates.
//!
//! Audits are off, and nothing here reads hashes, losses or keys, so those are placeholders.

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::participant::UpdateKey;
use neuroshard_protocol::quorum::has_two_thirds;
use neuroshard_protocol::{
    BlobRef, ClosedRound, Ledger, Member, Payload, RoundPlan, Seat, SnapshotRef, UpdateReceipt,
    UpdateScale, WorkResult,
};

use super::Scenario;
use crate::aggregate::{DriftMonitor, UpdateSample};

/// The ledger, and the state of the clusters' nodes.
#[derive(Debug)]
pub(super) struct Chain {
    ledger: Ledger,
    /// By cluster.
    is_honest: Vec<bool>,
    monitors: [DriftMonitor; MONITORS],
}

/// An update that the nodes can decode.
pub(super) struct ValidUpdate {
    pub author: usize,
    pub size_bytes: u64,
    /// By drift monitor.
    pub samples: Vec<UpdateSample>,
}

/// The honest nodes share this many drift monitors, so that the cost is linear in their number.
pub(super) const MONITORS: usize = 4;

/// The identity of a cluster.
pub(super) fn id(cluster: usize) -> PeerId {
    PeerId::from_index(cluster as u64)
}

impl Chain {
    /// The chain at genesis.
    pub fn new(scenario: &Scenario) -> Self {
        Self {
            ledger: Ledger::new(&scenario.rules()),
            is_honest: scenario.clusters().map(|it| !scenario.is_cheater(it)).collect(),
            monitors: std::array::from_fn(|_| DriftMonitor::new(&scenario.genesis.aggregate)),
        }
    }

    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// A cluster's record. Every cluster is a founder, and stays a member.
    pub fn member(&self, cluster: usize) -> &Member {
        let member = self.ledger.members().get(Seat(cluster as u32));
        member.unwrap_or_else(|| unreachable!("a simulation has no amendments"))
    }

    /// The first round of the span in which a cluster trains now.
    pub fn span_start(&self, cluster: usize) -> u64 {
        let running = self.ledger.spans().running(self.member(cluster).seat);
        running.map_or(self.ledger.open_round(), |(span, _)| span.first)
    }

    /// Closes the open round with these updates. `None` if they do not form a quorum.
    pub fn close(&mut self, plan: &RoundPlan, updates: Vec<ValidUpdate>) -> Option<ClosedRound> {
        self.announce(plan.round, &updates);
        let mut receipts = Vec::new();
        let mut votes = Vec::new();
        for ValidUpdate { author, size_bytes, samples } in updates {
            let receipt = self.receipt(author, plan, size_bytes);
            let key = UpdateKey::new(id(author), &receipt);
            let monitors = self.monitors.iter_mut().zip(samples);
            let scales = monitors.map(|(it, sample)| it.observe(&self.ledger, key, sample));
            votes.push((author, scales.collect::<Vec<_>>()));
            receipts.push((id(author), Payload::Receipt(receipt)));
        }
        self.commit(&receipts);
        let mut held = Vec::new();
        for (index, (author, scales)) in votes.iter().enumerate() {
            held.extend(self.hold(*author, scales, index + 1 == votes.len()));
        }
        self.commit(&held);
        self.ledger.rounds().closed(plan.round).cloned()
    }

    /// States which trainers to wait for, and the snapshot without which the history would fill up.
    fn announce(&mut self, round: u64, updates: &[ValidUpdate]) {
        let hash = self.ledger.rules().outer_state;
        let mut block = Vec::new();
        for cluster in 0..self.is_honest.len() {
            if self.ledger.rounds().is_snapshot_due(round) {
                let snapshot = SnapshotRef { blob: BlobRef { hash, size_bytes: 0 }, state: hash };
                block.push((id(cluster), Payload::Snapshot { round, snapshot }));
            }
            let is_running = updates.iter().any(|update| update.author == cluster);
            let known = self.ledger.trainer(self.member(cluster).seat);
            if known.is_running != is_running {
                let sequence = known.sequence;
                block.push((id(cluster), Payload::Trainer { sequence, is_running }));
            }
        }
        self.commit(&block);
    }

    fn receipt(&self, author: usize, plan: &RoundPlan, size_bytes: u64) -> UpdateReceipt {
        let placeholder = self.ledger.rules().outer_state;
        let batches = self.member(author).grant.shares;
        let is_public = !self.member(author).grant.is_private;
        UpdateReceipt {
            round: plan.round,
            span_start: self.span_start(author),
            outer_state: placeholder,
            batches,
            requested_batches: batches,
            largest_size: 0,
            result: WorkResult {
                update: BlobRef { hash: placeholder, size_bytes },
                losses: vec![0; if is_public { plan.steps as usize } else { 0 }],
                execution_key: is_public.then(|| id(author)),
                epsilon_millionths: None,
            },
        }
    }

    /// The nodes' `Held` statements about an update, with the `votes` of their monitors. As in a
    /// real federation, the round closes once its last update has a quorum of holders, so the
    /// other nodes get no vote on that one.
    fn hold(&self, author: usize, votes: &[UpdateScale], is_last: bool) -> Vec<(PeerId, Payload)> {
        let Some(update) = self.ledger.pending().get(self.member(author).seat) else {
            return Vec::new();
        };
        let round = self.ledger.open_round();
        let all_votes = self.ledger.members().total_votes();
        let mut holders_votes = 0;
        let mut statements = Vec::new();
        let others = (0..self.is_honest.len()).filter(|node| *node != author);
        for node in std::iter::once(author).chain(others) {
            let vote = match (self.is_honest[node], self.is_honest[author]) {
                (true, _) => votes[node % MONITORS],
                // Cheaters vote for each other, and against everybody else.
                (false, false) => UpdateScale::FULL,
                (false, true) => UpdateScale(0),
            };
            let scales = Vec::from_iter((vote < UpdateScale::FULL).then_some((update.id, vote)));
            let receipts = vec![update.id];
            statements.push((id(node), Payload::Held { round, receipts, scales }));
            holders_votes += u64::from(self.member(node).grant.votes);
            if is_last && has_two_thirds(holders_votes, all_votes) {
                break;
            }
        }
        statements
    }

    fn commit(&mut self, block: &[(PeerId, Payload)]) {
        let statements = block.iter().map(|(id, payload)| (*id, payload));
        self.ledger.apply_unsigned(self.ledger.last_block(), statements);
    }
}
