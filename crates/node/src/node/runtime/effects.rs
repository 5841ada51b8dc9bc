//! Executes the replica's effects.

use neuroshard_protocol::replica::{
    ReplicaEffect, ReplicaTimer, decided_message, separated_message,
};

use super::{Handover, Node};
use crate::node::Error;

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
                    if let Some(before) = self.replica.previous_ledger()
                        && let Some(handover) =
                            Handover::between(before, self.replica.ledger(), self.replica.id())
                    {
                        self.begin_handover(handover)?;
                    }
                    self.store.store(&block, &certificate, self.replica.previous_ledger())?;
                    self.has_changed = true;
                    self.reporter.note_block(&block);
                    self.confirm_submitted(&block)?;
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
                    (self.report)(&format!("this node stops abstaining at block {height}"));
                }
                ReplicaEffect::Happened(event) => self.reporter.note_event(&self.replica, &event),
            }
        }
        Ok(())
    }
}
