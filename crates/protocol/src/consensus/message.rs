//! Consensus messages between validators.

use borsh::{BorshDeserialize, BorshSerialize};
use core_types::{PolkaCertificate, Round, RoundCertificate};
use neuroshard_base::crypto::PeerId;

use super::SignedVote;
use super::context::Context;
use super::proposal::{SignedEngineProposal, SignedEngineVote, signed_proposal, signed_vote};
use crate::MAX_BLOCK_BYTES;
use crate::transaction::encode;

/// The maximum message size: a block and its proposal.
pub const MAX_MESSAGE_BYTES: usize = MAX_BLOCK_BYTES + 1024;
/// Unreachable, since each consensus round lasts seconds. Keeps round numbers from overflowing.
const MAX_ROUND: Round = Round::new(1 << 30);

#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub(super) enum Message {
    Proposal(SignedEngineProposal),
    Vote(SignedEngineVote),
    /// More than two thirds of the votes have prevoted a block.
    PolkaCertificate(PolkaCertificate<Context>),
    /// Enough validators have voted for a round to end, or for a later one to begin.
    RoundCertificate(RoundCertificate<Context>),
}

impl Message {
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// `None` if the bytes are not a message that an honest validator sends.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > MAX_MESSAGE_BYTES {
            return None;
        }
        let message = Self::try_from_slice(bytes).ok()?;
        let round = match &message {
            Self::Proposal(proposal) => proposal.message.round,
            Self::Vote(vote) => vote.message.round,
            Self::PolkaCertificate(certificate) => certificate.round,
            Self::RoundCertificate(certificate) => certificate.round,
        };
        (round.is_defined() && round <= MAX_ROUND).then_some(message)
    }

    pub fn height(&self) -> u64 {
        match self {
            Self::Proposal(proposal) => proposal.message.height.0,
            Self::Vote(vote) => vote.message.height.0,
            Self::PolkaCertificate(certificate) => certificate.height.0,
            Self::RoundCertificate(certificate) => certificate.height.0,
        }
    }

    /// Who signed the message. Certificates have no signature of their own.
    pub fn signer(&self) -> Option<PeerId> {
        match self {
            Self::Proposal(proposal) => Some(proposal.message.proposer.0),
            Self::Vote(vote) => Some(vote.message.validator.0),
            _ => None,
        }
    }

    /// Signatures in a certificate.
    pub fn signature_count(&self) -> usize {
        match self {
            Self::PolkaCertificate(certificate) => certificate.polka_signatures.len(),
            Self::RoundCertificate(certificate) => certificate.round_signatures.len(),
            _ => 1,
        }
    }
}

/// The vote that a message contains, for logs and tests. The signature is not checked. Certificates
/// contain no single vote.
pub fn vote_of(message: &[u8]) -> Option<SignedVote> {
    match Message::decode(message)? {
        Message::Proposal(proposal) => Some(signed_proposal(&proposal)),
        Message::Vote(vote) => Some(signed_vote(&vote)),
        _ => None,
    }
}
