//! Prevotes and precommits.

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Domain, Hash, PeerSignature, SigningKey};

use crate::signature_cache;
use crate::transaction::encode;

/// A vote about a block. A proposal is the proposer's vote in the first step of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Vote {
    /// The height of the block.
    pub height: u64,
    /// The consensus round, from 0.
    pub round: u32,
    /// The step of the round.
    pub step: VoteStep,
    /// The identity of the block. `None` is a vote against all blocks in this round.
    pub block: Option<Hash>,
}

/// The steps of a consensus round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum VoteStep {
    /// The proposer proposes the block.
    Propose {
        /// The earlier round in which more than two thirds of the votes prevoted the block.
        valid_round: Option<u32>,
    },
    /// The validator considers the block valid.
    Prevote,
    /// The validator has seen prevotes for the block from more than two thirds of the votes.
    Precommit,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SignedVote {
    pub vote: Vote,
    /// The signature of the validator.
    pub signature: PeerSignature,
}

impl SignedVote {
    /// Signs `vote` for a federation.
    pub fn new(key: &SigningKey, federation: Hash, vote: Vote) -> Self {
        let signature = signature_cache::sign(key, Domain::Vote, &encode(&(federation, vote)));
        Self { vote, signature }
    }

    /// Whether the signature is valid in this federation.
    pub fn verify(&self, federation: Hash) -> bool {
        signature_cache::verify(&self.signature, Domain::Vote, &encode(&(federation, self.vote)))
    }

    /// Whether the two votes are an equivocation by one signer.
    pub fn contradicts(&self, other: &Self) -> bool {
        let a = &self.vote;
        let b = &other.vote;
        let same_step = std::mem::discriminant(&a.step) == std::mem::discriminant(&b.step);
        let same_place = same_step && (a.height, a.round) == (b.height, b.round);
        same_place && self.signature.signer == other.signature.signer && a != b
    }
}
