//! Learns the heights of members without a direct connection, by challenge and response.
//!
//! A member that starts must hear how far others with more than two thirds of the stake are, and old messages must not
//! deceive it. So it sends a challenge: random bytes, new at every start. The others sign their height together with it.
//! So anybody may pass on the answer.

use super::message::Message;
use super::{Replica, ReplicaEffect};
use crate::crypto::{Domain, Hash, PeerId, PeerSignature};
use crate::protocol::consensus::Consensus;
use crate::protocol::transaction::encode;

impl<O: Consensus> Replica<O> {
    /// Sets the random bytes of this start. Nobody may know them before. Without them, this replica hears only how far
    /// the members are that it has a connection to.
    pub fn set_challenge(&mut self, challenge: Hash) {
        self.challenge = Some(challenge);
    }

    /// Asks the others how far they are, until this replica is current.
    pub(super) fn challenge_others(&self) -> Option<ReplicaEffect> {
        let challenge = self.challenge.filter(|_| !self.is_current())?;
        let message = Message::Challenge { from: self.id(), challenge };
        Some(ReplicaEffect::Broadcast(message.encode()))
    }

    /// Answers the challenge of `from`, which `forwarder` has passed on.
    pub(super) fn serve_challenge(
        &self,
        forwarder: PeerId,
        from: PeerId,
        challenge: Hash,
    ) -> Vec<ReplicaEffect> {
        // Who has a connection hears the height without asking.
        if forwarder == from {
            return Vec::new();
        }
        let height = self.ledger().height();
        let signature =
            PeerSignature::new(&self.key, Domain::Height, &self.signed_bytes(challenge, height));
        let message = Message::SignedHeight { height, signature }.encode();
        vec![ReplicaEffect::Send(forwarder, Message::Forward { to: from, message }.encode())]
    }

    /// Takes an answer to the challenge of this replica.
    pub(super) fn receive_signed_height(&mut self, height: u64, signature: &PeerSignature) {
        let Some(challenge) = self.challenge else { return };
        let signed = self.signed_bytes(challenge, height);
        if self.is_member(&signature.signer) && signature.verify(Domain::Height, &signed) {
            self.hear_height(signature.signer, height);
        }
    }

    fn signed_bytes(&self, challenge: Hash, height: u64) -> Vec<u8> {
        encode(&(self.ledger().rules().federation, challenge, height))
    }
}
