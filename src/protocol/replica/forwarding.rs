//! Relays messages between validators that have no direct connection.
//!
//! Two members that both have no open port cannot connect. So each also sends what it signs to two members that it
//! is connected to, and these pass it on. The receiver takes such a message as one of the member that has passed it on.
//! So only transactions, and what the sender itself has signed, are passed on, and only once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::message::Message;
use super::{Replica, ReplicaEffect};
use crate::crypto::PeerId;
use crate::protocol::consensus::{Consensus, vote_of};

/// Who passes messages on.
#[derive(Default)]
pub(super) struct Forwarding {
    /// Pairs of a forwarder and a receiver that are not connected, and until when this is believed.
    separated: BTreeMap<(PeerId, PeerId), Duration>,
    /// The forwarders take turns.
    turn: usize,
}

impl<O: Consensus> Replica<O> {
    /// Wraps a message of [`ReplicaEffect::Broadcast`] for validators without a connection to this node. Returns what
    /// to send to whom. `connected` are the members with a connection.
    pub fn forward(
        &mut self,
        now: Duration,
        message: &[u8],
        connected: &BTreeSet<PeerId>,
    ) -> Vec<(PeerId, Vec<u8>)> {
        let id = self.id();
        let validators = self.ledger().validators();
        let others = validators.iter().map(|member| member.id).filter(|other| *other != id);
        let (near, far): (Vec<_>, Vec<_>) = others.partition(|other| connected.contains(other));
        if near.is_empty() || far.is_empty() || !self.may_pass_on(id, message) {
            return Vec::new();
        }
        let Forwarding { separated, turn } = &mut self.forwarding;
        separated.retain(|_, until| now < *until);
        *turn = turn.wrapping_add(1);
        let mut wrapped = Vec::new();
        for to in far {
            let forwarders = near.iter().cycle().skip(*turn % near.len()).take(near.len());
            let able = forwarders.filter(|forwarder| !separated.contains_key(&(**forwarder, to)));
            let wrap = || Message::Forward { to, message: message.to_vec() }.encode();
            wrapped.extend(able.take(FORWARDERS).map(|forwarder| (*forwarder, wrap())));
        }
        wrapped
    }

    /// Passes on a message of `from`.
    pub(super) fn pass_on(&self, from: PeerId, to: PeerId, message: Vec<u8>) -> Vec<ReplicaEffect> {
        let is_other = to != self.id() && to != from && self.is_member(&to);
        match is_other && self.may_pass_on(from, &message) {
            true => vec![ReplicaEffect::Forward { from, to, message }],
            false => Vec::new(),
        }
    }

    /// Whether a member may deliver this message of `from` as if it were its own.
    fn may_pass_on(&self, from: PeerId, message: &[u8]) -> bool {
        let ledger = self.ledger();
        match Message::decode(message) {
            // It does not matter who brings them.
            Some(Message::Transactions(_)) => true,
            Some(Message::Consensus { height, message }) => {
                vote_of(&message).is_some_and(|signed| {
                    // The receiver will believe that the member which delivers it is as far.
                    height <= ledger.height().saturating_add(MAX_HEIGHTS_AHEAD)
                        && signed.vote.height == height
                        && signed.signature.signer == from
                        && signed.verify(ledger.rules().federation)
                })
            }
            // The receiver checks the signature.
            Some(Message::SignedHeight { signature, .. }) => signature.signer == from,
            Some(Message::Challenge { from: asker, .. }) => asker == from,
            _ => false,
        }
    }

    pub(super) fn is_member(&self, id: &PeerId) -> bool {
        self.ledger().members().contains_key(id)
    }

    /// A member says that it has no connection to `to`.
    pub(super) fn hear_separated(&mut self, now: Duration, from: PeerId, to: PeerId) {
        // So an attacker cannot fill the memory.
        if self.is_member(&from) && self.is_member(&to) {
            self.forwarding.separated.insert((from, to), now + SEPARATED_TIME);
        }
    }
}

/// The answer to a member whose message could not be passed on to `to`; see [`ReplicaEffect::Forward`].
pub fn separated_message(to: PeerId) -> Vec<u8> {
    Message::Separated { from: to }.encode()
}

/// So many members pass on one message. One of them may be dead or Byzantine.
const FORWARDERS: usize = 2;
/// A member without a connection to the receiver is not asked again for this time. So a dead member costs
/// little, and one that comes back is soon heard.
const SEPARATED_TIME: Duration = Duration::from_secs(5);
/// A forwarder may not have decided the last blocks yet.
const MAX_HEIGHTS_AHEAD: u64 = 2;
