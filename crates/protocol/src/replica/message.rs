//! Messages between replicas.

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerId, PeerSignature};

use super::mempool::MAX_OF_MEMBER;
use crate::transaction::encode;
use crate::{Block, MAX_BLOCK_BYTES, Transaction};

/// The largest message: a block with the signatures of all validators, and some room.
pub const MAX_MESSAGE_BYTES: usize = 2 * MAX_BLOCK_BYTES;

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) enum Message {
    /// A message of the consensus engine.
    Consensus {
        /// Height of the block that it is about.
        height: u64,
        message: Vec<u8>,
    },
    /// Transactions for the next blocks.
    Transactions(Vec<Transaction>),
    /// The sender has all blocks up to this height.
    Height(u64),
    /// The sender wants the blocks with these heights, inclusive.
    Request { first: u64, last: u64 },
    /// A decided block with its commit certificate.
    Decided {
        block: Block,
        /// Its commit certificate.
        certificate: Vec<u8>,
    },
    /// A request to relay a message.
    Forward {
        to: PeerId,
        /// A whole message, which must authenticate its author.
        message: Vec<u8>,
    },
    /// A starting member requests the others' heights.
    Challenge {
        from: PeerId,
        /// Random bytes.
        challenge: Hash,
    },
    /// The response to a challenge.
    SignedHeight {
        /// The signer has all blocks up to this height.
        height: u64,
        /// Covers the federation, the challenge and the height.
        signature: PeerSignature,
    },
    /// The sender could not relay a message, because it is not connected to this member.
    Separated { from: PeerId },
}

impl Message {
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// `None` if the bytes are malformed or oversized.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > MAX_MESSAGE_BYTES {
            return None;
        }
        match borsh::from_slice(bytes).ok()? {
            // Each costs a signature verification, which delays other messages.
            Self::Transactions(all) if all.len() > MAX_OF_MEMBER => None,
            message => Some(message),
        }
    }
}

/// The message with a stored block, for a member that has asked for it.
pub fn decided_message(block: Block, certificate: Vec<u8>) -> Vec<u8> {
    Message::Decided { block, certificate }.encode()
}
