//! Requests between nodes, over [`Network::ask`](crate::p2p::Network::ask).

use borsh::{BorshDeserialize, BorshSerialize};

use super::address_book::SignedContact;
use crate::crypto::{Hash, PeerId};
use crate::p2p::MAX_REQUEST_BYTES;
use crate::protocol::Transaction;

/// A question.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) enum NodeRequest {
    /// The ledger, as a [`CertifiedLedger`](crate::protocol::CertifiedLedger). For members.
    Ledger,
    /// The saved outer states, as a list of [`OuterSnapshot`](super::OuterSnapshot). For members.
    OuterSnapshots,
    /// Names and addresses, as a list of [`SignedContact`]. For members.
    Contacts,
    /// What the federation is, as a [`Welcome`](super::Welcome) or a refusal. For somebody with an
    /// invitation, or for everybody if the federation is open.
    Welcome {
        /// Number of the invitation.
        invitation: Option<Hash>,
    },
    /// To become a member without an invitation; how far that is, as an
    /// [`AdmissionProgress`](super::AdmissionProgress) or a refusal.
    JoinOpenly {
        /// [`Payload::Join`](crate::protocol::Payload::Join), signed by who asks.
        join: Box<Transaction>,
        /// What the others should know.
        contact: SignedContact,
    },
    /// To become a member; how far that is, as an [`AdmissionProgress`](super::AdmissionProgress) or a
    /// refusal.
    Join {
        /// Number of the invitation.
        invitation: Hash,
        /// What the others should know.
        contact: SignedContact,
    },
    /// The state of a member's trainer after its update for an exchange, as the blobs of
    /// [`own_state_files`](crate::diloco::own_state_files) with their sizes. For members, who audit the next update.
    TrainerState {
        /// The member.
        member: PeerId,
        /// The exchange.
        exchange: u64,
    },
    /// Whether who asks is no member any more, as a `bool`. For everybody.
    MembershipEnded {
        /// A block after which it was one. Who is not further than that says no: it may not know the member yet.
        height: u64,
    },
}

impl NodeRequest {
    /// The bytes to send.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Reads a question. `None` if the bytes are none.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes.len() <= MAX_REQUEST_BYTES {
            true => borsh::from_slice(bytes).ok(),
            false => None,
        }
    }
}

/// The bytes of an answer.
pub(super) fn encode(value: &impl BorshSerialize) -> Vec<u8> {
    // Writing to memory cannot fail for these types.
    borsh::to_vec(value).unwrap_or_default()
}
