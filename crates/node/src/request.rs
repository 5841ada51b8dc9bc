//! Requests between nodes, over [`Network::ask`](crate::p2p::Network::ask).

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_protocol::{BlobRef, Transaction};

use super::address_book::SignedContact;
use crate::p2p::MAX_REQUEST_BYTES;

/// A request, and what the response contains.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum NodeRequest {
    /// The ledger, as a [`CertifiedLedger`](neuroshard_protocol::CertifiedLedger). For members,
    /// and for keys to which a host serves the final model.
    Ledger,
    /// Names and addresses, as a list of [`SignedContact`]. For members.
    Contacts,
    /// The federation's [`Welcome`](super::Welcome), or a refusal. For invitees.
    Welcome {
        /// The invitation's ID, or the code in a join address.
        invitation: Hash,
    },
    /// Admission. The response is an [`AdmissionProgress`](super::AdmissionProgress) or a refusal.
    Join {
        /// The invitation's ID.
        invitation: Hash,
        /// The requester's contact.
        contact: SignedContact,
    },
    /// Whether the requester's membership has ended, as a `bool`. For anyone.
    MembershipEnded {
        /// A height at which it was a member. A node that is not past it responds `false`.
        height: u64,
    },
    /// The coded outer step of a round, as a `StepReply`. For volunteers, from their host.
    Step { round: u64 },
    /// How to pay this key, as a [`Payee`](super::Payee). For anyone.
    Payee(PeerId),
    /// Submits the requester's own transfer. The response comes once it is in a block, or refused.
    Transfer(Box<Transaction>),
}

/// A host's response to a request for a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) enum StepReply {
    /// It serves the step as this blob.
    Ready(BlobRef),
    /// It has not computed the step yet.
    Pending,
    /// It starts from a later snapshot, and so will not compute the step.
    Lost,
}

impl NodeRequest {
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// `None` if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes.len() <= MAX_REQUEST_BYTES {
            true => borsh::from_slice(bytes).ok(),
            false => None,
        }
    }
}

pub(crate) fn encode(value: &impl BorshSerialize) -> Vec<u8> {
    // Writing to memory cannot fail for these types.
    borsh::to_vec(value).unwrap_or_default()
}
