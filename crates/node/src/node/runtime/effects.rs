//! Executes the replica's effects.

use super::Node;
use crate::node::Error;
use crate::protocol::replica::{ReplicaEffect, ReplicaTimer, decided_message, separated_message};
use crate::protocol::{Conviction, LedgerEvent, MemberStanding, Offence, RulesUpgrade};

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
                    self.store.store(&block, &certificate, self.replica.previous_ledger())?;
                    self.has_changed = true;
                    self.confirm_submitted(&block)?;
                }
                ReplicaEffect::SendBlocks { to, heights: (first, last) } => {
                    let chain = self.store.chain()?;
                    for height in first..=last {
                        // A member that gets no blocks falls back on state sync.
                        let Some((block, certificate)) = chain.block(height)? else { break };
                        _ = self.network.send(to, decided_message(block, certificate));
                    }
                }
                ReplicaEffect::VoteFrom(height) => {
                    self.store.set_votes_from(height)?;
                    (self.report)(&format!("votes from block {height} on"));
                }
                ReplicaEffect::Happened(event) => self.notice(&event),
            }
        }
        Ok(())
    }

    /// Warns the operator that an agreed upgrade needs a newer program.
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

    /// Tells the operator about an event.
    fn notice(&mut self, event: &LedgerEvent) {
        self.reporter.note_event(&self.replica, event);
        match event {
            LedgerEvent::OuterStateDiffers { round, member } => {
                let name = self.membership.book.name(member);
                tracing::warn!("{name} has trained from a wrong outer state in round {round}");
            }
            LedgerEvent::Convicted(Conviction { member, round, offence, .. }) => {
                let name = match *member == self.replica.id() {
                    true => "THIS MEMBER".to_owned(),
                    false => self.membership.book.name(member),
                };
                let what = match offence {
                    Offence::WrongState => "is suspended",
                    _ if offence.is_slashable() => "is slashed and ejected",
                    _ => "loses its bond",
                };
                (self.report)(&format!("{name} {what}: {offence}, round {round}"));
            }
            LedgerEvent::MemberLeft { member } if *member == self.replica.id() => {
                (self.report)(if self.is_on_probation { LOST_PLACE } else { HAS_LEFT });
                self.has_left = true;
            }
            LedgerEvent::StandingChanged { member, standing: MemberStanding::Validator }
                if *member == self.replica.id() =>
            {
                (self.report)("this member votes, and its updates count");
                self.is_on_probation = false;
            }
            LedgerEvent::UpgradeAgreed(_) => self.warn_of_upgrade(),
            LedgerEvent::GrowthAgreed { round, size } => {
                let (now, then) = (size.saturating_sub(1) as usize, *size as usize);
                (self.report)(&format!(
                    "the model grows after round {round}, from {} to {} parameters: enough \
                     members can train the larger one",
                    self.format.dims(now).parameters(),
                    self.format.dims(then).parameters()
                ));
            }
            _ => tracing::debug!("{event:?}"),
        }
    }
}

const HAS_LEFT: &str =
    "this member has left the federation, and its earnings were paid to its owner";
const LOST_PLACE: &str = "this node has lost its place as a newcomer: none of its updates has \
    passed an audit for too long; check that its trainer is running, and rejoin with a new \
    directory";
