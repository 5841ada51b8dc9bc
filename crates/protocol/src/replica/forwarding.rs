//! Relays messages between validators that have no direct connection.
//!
//! Two members without open ports cannot connect, so each also sends its messages to two connected
//! members, which relay them. The receiver attributes such a message to the relay. Therefore only
//! transactions and messages signed by the sender are relayed, and only for one hop.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use neuroshard_base::crypto::PeerId;

use super::message::Message;
use super::{Replica, ReplicaEffect};
use crate::consensus::{Consensus, vote_of};

#[derive(Default)]
pub(super) struct Forwarding {
    /// Disconnected pairs of forwarder and receiver, with an expiry time.
    separated: BTreeMap<(PeerId, PeerId), Duration>,
    /// Forwarders are chosen round-robin.
    turn: usize,
}

impl<O: Consensus> Replica<O> {
    /// Wraps a [`ReplicaEffect::Broadcast`] message for validators that are not `connected`.
    /// Returns the messages to send, with their forwarders.
    pub fn forward(
        &mut self,
        now: Duration,
        message: &[u8],
        connected: &BTreeSet<PeerId>,
    ) -> Vec<(PeerId, Vec<u8>)> {
        let id = self.id();
        let validators = self.ledger().members().validators();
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

    /// Relays a message of `from`. A volunteer relays nothing: the receiver would charge that to
    /// its rate limit, and its own statements would wait for minutes.
    pub(super) fn pass_on(&self, from: PeerId, to: PeerId, message: Vec<u8>) -> Vec<ReplicaEffect> {
        let is_other = to != self.id() && to != from && self.is_member(&to);
        match is_other && !self.is_volunteer(&self.id()) && self.may_pass_on(from, &message) {
            true => vec![ReplicaEffect::Forward { from, to, message }],
            false => Vec::new(),
        }
    }

    /// Whether a member may deliver this message of `from` as if it were its own.
    fn may_pass_on(&self, from: PeerId, message: &[u8]) -> bool {
        let ledger = self.ledger();
        // A volunteer that has just left is still connected, but no longer a member.
        let is_invited = self.is_member(&from) && !self.is_volunteer(&from);
        match Message::decode(message) {
            // Their sender is irrelevant.
            Some(Message::Transactions(_)) => true,
            // The receiver starts a height for any vote that a validator delivers.
            Some(Message::Consensus { height, message }) if is_invited => {
                vote_of(&message).is_some_and(|signed| {
                    // Votes for the far future would only cost bandwidth.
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

    pub(super) fn is_volunteer(&self, id: &PeerId) -> bool {
        self.ledger().is_volunteer(id)
    }

    /// Handles a member's report that it has no connection to `to`.
    pub(super) fn hear_separated(&mut self, now: Duration, from: PeerId, to: PeerId) {
        // Bounds the memory that an attacker can use, also with ever new keys of volunteers.
        if self.chain.is_validator(&from) && self.chain.is_validator(&to) {
            self.forwarding.separated.insert((from, to), now + SEPARATED_TIME);
        }
    }
}

/// The response to a member whose message could not be relayed to `to`; see
/// [`ReplicaEffect::Forward`].
pub fn separated_message(to: PeerId) -> Vec<u8> {
    Message::Separated { from: to }.encode()
}

/// Forwarders per message. One of them may be dead or Byzantine.
const FORWARDERS: usize = 2;
/// How long a forwarder without a connection to the receiver is skipped: a dead member costs
/// little, and a returning one is soon heard.
const SEPARATED_TIME: Duration = Duration::from_secs(5);
/// A forwarder may not have decided the last blocks yet.
const MAX_HEIGHTS_AHEAD: u64 = 2;
