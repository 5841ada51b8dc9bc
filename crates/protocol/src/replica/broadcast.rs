//! Gossips a replica's statements and its height.

use std::time::Duration;

use super::chain::Chain;
use super::mempool::MAX_OF_MEMBER;
use super::message::Message;
use super::{Outcome, Replica, ReplicaEffect, ReplicaTimer};
use crate::consensus::{Consensus, convict};
use crate::{Payload, Transaction};

impl<O: Consensus> Replica<O> {
    /// Adds transactions to the mempool and broadcasts them.
    pub(super) fn say(&mut self, now: Duration, new: Vec<Transaction>) -> Outcome {
        let new = self.held_ticks.hold_or_release(now, &self.chain, new);
        if new.is_empty() {
            return Ok(Vec::new());
        }
        let message = |part: &[Transaction]| Message::Transactions(part.to_vec()).encode();
        let mut effects: Vec<_> =
            new.chunks(MAX_OF_MEMBER).map(message).map(ReplicaEffect::Broadcast).collect();
        for transaction in new {
            self.chain.add(transaction, now);
        }
        effects.extend(self.continue_chain(now)?);
        Ok(effects)
    }

    /// Submits the evidence of a double vote, which slashes its signer.
    pub(super) fn report_double_vote(
        &mut self,
        now: Duration,
        evidence: Vec<u8>,
    ) -> Option<ReplicaEffect> {
        let federation = self.ledger().rules().federation;
        let (offender, height) = convict(federation, &evidence)?;
        // One report suffices, and more would take the room of reports about other offenders.
        let is_report = |waiting: &Transaction| match waiting.payload {
            Payload::DoubleVote { offender: accused, .. } => {
                accused == offender && waiting.member() == self.id()
            }
            _ => false,
        };
        if self.chain.mempool.transactions().any(is_report) {
            return None;
        }
        let report = Transaction::new(
            &self.key,
            federation,
            Payload::DoubleVote { offender, height, evidence },
        );
        self.chain.add(report.clone(), now);
        Some(ReplicaEffect::Broadcast(Message::Transactions(vec![report]).encode()))
    }

    /// Announces this replica's height, and retransmits long-pending transactions.
    pub(super) fn announce(&mut self, now: Duration) -> Outcome {
        let interval = self.pace.announce_interval * self.ledger().pace_factor();
        let mut effects = vec![ReplicaEffect::SetTimer(ReplicaTimer::Announce, interval)];
        // Otherwise announcements would dominate an idle node's work.
        let height = self.chain.ledger.height();
        self.announced = match self.announced {
            Some((last, times)) if last == height => Some((height, (times + 1) % QUIET_INTERVALS)),
            _ => Some((height, 0)),
        };
        if self.announced == Some((height, 0)) {
            effects.extend(self.offer_blocks(height));
        }
        effects.extend(self.request_blocks(now));
        effects.extend(self.challenge_others());
        effects.extend(self.retransmit(now.saturating_sub(interval * 2)));
        effects.extend(self.say(now, Vec::new())?);
        effects.extend(self.continue_chain(now)?);
        Ok(effects)
    }

    /// Tells the others this replica's height. Volunteers hear it only from validators, and offer
    /// no blocks themselves.
    fn offer_blocks(&self, height: u64) -> Vec<ReplicaEffect> {
        let id = self.id();
        if self.is_volunteer(&id) {
            return Vec::new();
        }
        let message = Message::Height(height).encode();
        let mut effects = vec![ReplicaEffect::Broadcast(message.clone())];
        if self.chain.is_validator(&id) {
            let volunteers = self.ledger().members().iter().filter(|it| it.is_volunteer());
            effects.extend(volunteers.map(|it| ReplicaEffect::Send(it.key, message.clone())));
        }
        effects
    }

    /// Repeats the transactions that have waited `since` then: this member's to everyone, and those
    /// of others to one validator in turn. If everyone repeated everything to everyone, a slow
    /// block would cause traffic that makes it slower still.
    fn retransmit(&mut self, since: Duration) -> Vec<ReplicaEffect> {
        let id = self.id();
        let Chain { ledger, mempool, .. } = &self.chain;
        let [own, others] = [true, false].map(|is_own| {
            let waiting = mempool.waiting_since(ledger, since, |it| (it.member() == id) == is_own);
            (!waiting.is_empty()).then(|| Message::Transactions(waiting).encode())
        });
        let peers =
            ledger.members().validators().into_iter().map(|it| it.id).filter(|peer| *peer != id);
        let next = peers.min_by_key(|peer| (*peer <= self.gossiped_to, *peer));
        self.gossiped_to = next.unwrap_or(id);
        // A volunteer's messages are rate-limited, so a flood of others would delay its own.
        let others = others.filter(|_| !self.is_volunteer(&id));
        let gossip = next.zip(others).map(|(to, message)| ReplicaEffect::Send(to, message));
        own.map(ReplicaEffect::Broadcast).into_iter().chain(gossip).collect()
    }
}

/// An unchanged height is announced again after this many intervals.
const QUIET_INTERVALS: u32 = 4;
