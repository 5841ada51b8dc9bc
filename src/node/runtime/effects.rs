//! Executes the replica's effects.

use super::Node;
use crate::node::Error;
use crate::protocol::replica::{ReplicaEffect, decided_message, separated_message};
use crate::protocol::{Conviction, LedgerEvent, MemberStanding, RulesUpgrade};

impl Node {
    /// Executes the effects in order.
    pub(super) fn perform(&mut self, effects: Vec<ReplicaEffect>) -> Result<(), Error> {
        let now = self.now();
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
                        true => self.network.send(to, message),
                        false => self.network.send(from, separated_message(to)),
                    };
                }
                ReplicaEffect::SetTimer(timer, after) => self.timers.set(timer, now + after),
                ReplicaEffect::CancelTimer(timer) => self.timers.cancel(timer),
                ReplicaEffect::CancelConsensusTimers => self.timers.cancel_consensus(),
                ReplicaEffect::AppendLog(entry) => self.store.append_log(entry),
                ReplicaEffect::AppendStatement(said) => self.store.append_statement(said),
                ReplicaEffect::Sync => self.store.sync()?,
                ReplicaEffect::Store { block, certificate } => {
                    self.store.store(&block, &certificate, self.replica.ledger())?;
                    self.write_assignments()?;
                    self.confirm_submitted(&block)?;
                }
                ReplicaEffect::SendBlocks { to, heights: (first, last) } => {
                    for height in first..=last {
                        // After state sync, earlier blocks are missing.
                        let Some((block, certificate)) = self.store.block(height)? else { break };
                        _ = self.network.send(to, decided_message(block, certificate));
                    }
                }
                ReplicaEffect::VoteFrom(height) => {
                    self.store.set_votes_from(height)?;
                    (self.report)(&format!("votes from block {height} on"));
                }
                ReplicaEffect::Happened(event) => self.notice(&event)?,
                ReplicaEffect::Evidence(_) => {
                    tracing::warn!("equivocation: a member signed two conflicting votes");
                }
            }
        }
        Ok(())
    }

    /// Warns the operator that an agreed upgrade needs a newer program. L37
    pub(super) fn warn_of_upgrade(&self) {
        let ledger = self.replica.ledger();
        if let Some(RulesUpgrade { version, block }) = ledger.unknown_upgrade() {
            (self.report)(&format!(
                "UPGRADE REQUIRED: from block {block} on, the federation follows version {version} \
                 of the rules, which this program does not support. The node will stop before that \
                 block; the current height is {}",
                ledger.height()
            ));
        }
    }

    fn notice(&mut self, event: &LedgerEvent) -> Result<(), Error> {
        match event {
            LedgerEvent::ReceiptAdded { receipt, .. } => self.note_receipt(*receipt),
            // This node never equivocates, so another has its key. Old blocks do not count: a node
            // with a new directory replays them.
            LedgerEvent::Contradiction { exchange, member, .. }
                if *member == self.replica.id() && self.published.contains(exchange) =>
            {
                return Err(Error::KeyInUse { exchange: *exchange });
            }
            LedgerEvent::Contradiction { exchange, member, .. } => {
                tracing::warn!("{member} equivocated in exchange {exchange}");
            }
            LedgerEvent::OuterStateDiffers { exchange, member } => {
                tracing::warn!("{member} has a different outer state after exchange {exchange}");
            }
            LedgerEvent::Convicted(Conviction { member, exchange, offence, .. }) => {
                let name = match *member == self.replica.id() {
                    true => "THIS MEMBER".to_owned(),
                    false => self.membership.book.name(member),
                };
                let what = match offence.is_slashable() {
                    true => "is slashed and ejected",
                    false => "is suspended",
                };
                (self.report)(&format!("{name} {what}: {}, round {exchange}", offence.words()));
            }
            LedgerEvent::MemberLeft { member } if *member == self.replica.id() => {
                (self.report)(
                    "this member has left the federation, and its earnings were paid to its owner",
                );
                self.has_left = true;
            }
            LedgerEvent::NewcomerLeft { member } if *member == self.replica.id() => {
                (self.report)(LOST_PLACE);
                self.has_left = true;
            }
            LedgerEvent::StandingChanged { member, standing: MemberStanding::Validator }
                if *member == self.replica.id() =>
            {
                (self.report)("this member votes, and its updates count");
            }
            LedgerEvent::UpgradeAgreed(_) => self.warn_of_upgrade(),
            LedgerEvent::GrowthAgreed { exchange, size } => {
                let (now, then) = (size.saturating_sub(1) as usize, *size as usize);
                (self.report)(&format!(
                    "the model grows after round {exchange}, from {} to {} parameters: members \
                     with three quarters of the stake can train the larger one",
                    self.format.dims(now).parameters(),
                    self.format.dims(then).parameters()
                ));
            }
            LedgerEvent::Paid { .. } | LedgerEvent::Burnt { .. } => {
                self.reporter.note_payment(self.replica.ledger().height(), event);
            }
            _ => tracing::debug!("{event:?}"),
        }
        Ok(())
    }
}

const LOST_PLACE: &str = "this node has lost its place as a newcomer: none of its updates has \
    passed an audit for too long; check that its trainer is running, and rejoin with a new \
    directory";
