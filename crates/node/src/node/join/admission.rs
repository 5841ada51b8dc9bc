//! The admission handshake: a newcomer's requests and a member's responses.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::node::address_book::SignedContact;
use crate::protocol::Member;

/// What a newcomer needs before it joins. It trusts only what its invitation or genesis file
/// commits to.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Welcome {
    /// The text of the genesis file.
    pub genesis: String,
    /// The validators when the invitation was created. Without one, the founding members apply.
    pub validators: Vec<Member>,
    /// Names and addresses of the members.
    pub contacts: Vec<SignedContact>,
    /// The member's Unix time.
    pub time: u64,
    /// How often the model has grown.
    pub model_size: u32,
}

/// The state of an admission.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum AdmissionProgress {
    /// The newcomer is a member now.
    Member,
    /// The admission awaits a block. An uninvited node must sign again for this one.
    Joining {
        /// Height of the next block.
        next_block: u64,
    },
    /// Uninvited: the newcomer must wait.
    Postponed {
        /// The reason.
        reason: String,
    },
    /// Members with more than a third of the stake must invite it.
    Waiting {
        /// Stake of the inviting members.
        inviting: u64,
        /// Total stake.
        all: u64,
    },
}

/// Why a member rejects a newcomer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, thiserror::Error)]
pub enum AdmissionRefusal {
    /// No such invitation.
    #[error("the member does not know this invitation; ask for a new one")]
    Unknown,
    /// The invitation has expired.
    #[error("the invitation expired {} minutes ago; ask for a new one", .seconds / 60)]
    Expired {
        /// Since when.
        seconds: u64,
    },
    /// Another node has used the invitation.
    #[error(
        "another node has used this invitation; each needs its own, so ask for a new one. If that \
         node was yours, use its directory"
    )]
    Used,
    /// The genesis file admits nobody.
    #[error(
        "this federation admits no new members: its genesis file has federation.admission = \
         \"closed\""
    )]
    Closed,
    /// An invitation is required.
    #[error("joining this federation requires an invitation; ask a member for one")]
    InvitationNeeded,
    /// The node was a member, and was convicted of fraud.
    #[error("this node was convicted of fraud and ejected from the federation")]
    Ejected,
    /// The federation is full.
    #[error("the federation has {members} members, its maximum; try again when one has left")]
    Full {
        /// The number of members.
        members: u64,
    },
    /// The invitation names another key.
    #[error(
        "this invitation is for another key; use the directory in which `neuroshard node key` \
         printed that key, or ask for a new one"
    )]
    OtherKey,
}
