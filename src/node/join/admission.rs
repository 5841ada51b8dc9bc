//! The admission handshake: a newcomer's requests and a member's responses.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::node::address_book::SignedContact;
use crate::protocol::Member;

/// What a newcomer must know before it joins. It believes only what the invitation or the genesis
/// file names.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Welcome {
    /// The text of the genesis file.
    pub genesis: String,
    /// The validators when the invitation was made. Without an invitation, the newcomer knows the first members.
    pub validators: Vec<Member>,
    /// Names and addresses of the members.
    pub contacts: Vec<SignedContact>,
    /// Seconds since 1970, by the member's clock.
    pub time: u64,
    /// The usual time of a round, in milliseconds, if it is known.
    pub round_ms: Option<u64>,
    /// How often the model has grown.
    pub model_size: u32,
}

/// How far an admission is.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum AdmissionProgress {
    /// The newcomer is a member now.
    Member,
    /// Without an invitation: its transaction waits for a block, or must be signed again for this one.
    Joining {
        /// Height of the next block.
        next_block: u64,
    },
    /// Without an invitation: it must wait, for this reason.
    Postponed {
        /// In words.
        reason: String,
    },
    /// Members with more than a third of the stake must invite it.
    Waiting {
        /// Stake of those who do.
        inviting: u64,
        /// All stake.
        all: u64,
    },
}

/// Why a member does not admit somebody.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, thiserror::Error)]
pub enum AdmissionRefusal {
    /// No such invitation.
    #[error("the member does not know this invitation; ask for a new one")]
    Unknown,
    /// It is too old.
    #[error("the invitation expired {} minutes ago; ask for a new one", .seconds / 60)]
    Expired {
        /// Since when.
        seconds: u64,
    },
    /// It is for one node.
    #[error(
        "another node has used this invitation; each needs its own, so ask for a new one. If that \
         node was yours, use its folder"
    )]
    Used,
    /// The genesis file says so.
    #[error(
        "this federation admits no new members: its genesis file has federation.admission = \
         \"closed\""
    )]
    Closed,
    /// Only with an invitation.
    #[error("joining this federation requires an invitation; ask a member for one")]
    InvitationNeeded,
    /// The node was a member, and was convicted of fraud.
    #[error("this node was convicted of fraud and ejected from the federation")]
    Ejected,
    /// There is no room.
    #[error("the federation has {members} members, its maximum; try again when one has left")]
    Full {
        /// Their number.
        members: u64,
    },
}
