//! Learns the other members' heights by challenge and response.
//!
//! A starting member needs the heights of more than two thirds of the votes, and must not accept
//! replayed messages. It sends a fresh random challenge, which the others sign with their height,
//! so anyone may relay the response.

use neuroshard_base::crypto::{Domain, Hash, PeerId, PeerSignature};

use super::message::Message;
use super::{Replica, ReplicaEffect};
use crate::consensus::Consensus;
use crate::transaction::encode;

impl<O: Consensus> Replica<O> {
    /// Sets this start's challenge, which must be unpredictable. Without one, the replica learns
    /// only the heights of directly connected members, and an abstention never ends.
    pub fn set_challenge(&mut self, challenge: Hash) {
        self.challenge = Some(challenge);
    }

    /// Requests the others' heights until this replica is current and votes.
    pub(super) fn challenge_others(&self) -> Option<ReplicaEffect> {
        let challenge = self.challenge.filter(|_| !(self.is_current() && self.is_voting()))?;
        let message = Message::Challenge { from: self.id(), challenge };
        Some(ReplicaEffect::Broadcast(message.encode()))
    }

    /// Responds to the challenge of `from`, relayed by `forwarder`.
    pub(super) fn serve_challenge(
        &self,
        forwarder: PeerId,
        from: PeerId,
        challenge: Hash,
    ) -> Vec<ReplicaEffect> {
        // A member that has lost its files has forgotten its height, so it is no witness of it.
        if !self.is_voting() {
            return Vec::new();
        }
        // A volunteer's height counts for nothing, and the forwarder would charge the response to
        // the volunteer's rate limit.
        if forwarder != from && (!self.is_member(&from) || self.is_volunteer(&self.id())) {
            return Vec::new();
        }
        let height = self.ledger().height();
        let signed = self.signed_bytes(challenge, height);
        let signature = PeerSignature::new(&self.key, Domain::Height, &signed);
        let message = Message::SignedHeight { height, signature }.encode();
        if forwarder == from {
            return vec![ReplicaEffect::Send(from, message)];
        }
        // Charged to `from`, so that a flood of challenges cannot evict this member's votes.
        let message = Message::Forward { to: from, message }.encode();
        vec![ReplicaEffect::Forward { from, to: forwarder, message }]
    }

    /// Handles a response to this replica's challenge.
    pub(super) fn receive_signed_height(&mut self, height: u64, signature: &PeerSignature) {
        let Some(challenge) = self.challenge else { return };
        let signed = self.signed_bytes(challenge, height);
        // An attacker can have this replica answer its own challenge.
        let is_other = signature.signer != self.id() && self.is_member(&signature.signer);
        if is_other && signature.verify(Domain::Height, &signed) {
            self.hear_signed_height(signature.signer, height);
            self.abstention.hear_height(signature.signer, height);
        }
    }

    fn signed_bytes(&self, challenge: Hash, height: u64) -> Vec<u8> {
        encode(&(self.ledger().rules().federation, challenge, height))
    }
}
