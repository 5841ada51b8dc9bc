//! Proposals and votes as the consensus engine sees them.

use std::sync::Arc;
use std::{cmp, io};

use borsh::{BorshDeserialize, BorshSerialize};
use core_types::{NilOrVal, Round, SignedExtension, SignedMessage, VoteType};

use super::context::{Context, Height, ValidatorAddress, round_number};
use super::{SignedVote, Vote, VoteStep};
use crate::crypto::{Hash, PeerSignature};
use crate::protocol::Block;

/// A proposal with the signature of the proposer.
pub(super) type SignedEngineProposal = SignedMessage<Context, EngineProposal>;
/// A prevote or precommit with the signature of the validator.
pub(super) type SignedEngineVote = SignedMessage<Context, EngineVote>;

/// The vote that was signed with this proposal.
pub(super) fn signed_proposal(proposal: &SignedEngineProposal) -> SignedVote {
    let EngineProposal { proposer, .. } = proposal.message;
    let signature = PeerSignature::from_parts(proposer.0, proposal.signature);
    SignedVote { vote: proposal.message.to_vote(), signature }
}

/// The vote that was signed.
pub(super) fn signed_vote(vote: &SignedEngineVote) -> SignedVote {
    let signature = PeerSignature::from_parts(vote.message.validator.0, vote.signature);
    SignedVote { vote: vote.message.to_vote(), signature }
}

#[derive(Clone, Debug)]
pub(super) struct ProposedBlock {
    id: Hash,
    block: Arc<Block>,
}

impl ProposedBlock {
    pub fn new(block: Block) -> Self {
        Self { id: block.id(), block: Arc::new(block) }
    }

    pub fn block(&self) -> &Block {
        &self.block
    }
}

impl core_types::Value for ProposedBlock {
    type Id = Hash;

    fn id(&self) -> Hash {
        self.id
    }
}

impl PartialEq for ProposedBlock {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

impl Eq for ProposedBlock {}

impl PartialOrd for ProposedBlock {
    fn partial_cmp(&self, other: &Self) -> Option<cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ProposedBlock {
    fn cmp(&self, other: &Self) -> cmp::Ordering {
        self.id.cmp(&other.id)
    }
}

impl BorshSerialize for ProposedBlock {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        self.block.serialize(writer)
    }
}

impl BorshDeserialize for ProposedBlock {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        Block::deserialize_reader(reader).map(Self::new)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct EngineProposal {
    pub height: Height,
    pub round: Round,
    pub valid_round: Round,
    pub proposer: ValidatorAddress,
    pub value: ProposedBlock,
}

impl EngineProposal {
    /// What is signed: the block's identity stands for the block, so evidence is short.
    pub fn to_vote(&self) -> Vote {
        let step = VoteStep::Propose { valid_round: self.valid_round.as_u32() };
        let round = round_number(self.round);
        Vote { height: self.height.0, round, step, block: Some(self.value.id) }
    }
}

impl core_types::Proposal<Context> for EngineProposal {
    fn height(&self) -> Height {
        self.height
    }

    fn round(&self) -> Round {
        self.round
    }

    fn value(&self) -> &ProposedBlock {
        &self.value
    }

    fn take_value(self) -> ProposedBlock {
        self.value
    }

    fn pol_round(&self) -> Round {
        self.valid_round
    }

    fn validator_address(&self) -> &ValidatorAddress {
        &self.proposer
    }
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct EngineVote {
    pub kind: VoteType,
    pub height: Height,
    pub round: Round,
    pub block: NilOrVal<Hash>,
    pub validator: ValidatorAddress,
}

impl EngineVote {
    /// What is signed.
    pub fn to_vote(&self) -> Vote {
        let step = match self.kind {
            VoteType::Prevote => VoteStep::Prevote,
            VoteType::Precommit => VoteStep::Precommit,
        };
        let block = match self.block {
            NilOrVal::Nil => None,
            NilOrVal::Val(id) => Some(id),
        };
        Vote { height: self.height.0, round: round_number(self.round), step, block }
    }
}

impl core_types::Vote<Context> for EngineVote {
    fn height(&self) -> Height {
        self.height
    }

    fn round(&self) -> Round {
        self.round
    }

    fn value(&self) -> &NilOrVal<Hash> {
        &self.block
    }

    fn take_value(self) -> NilOrVal<Hash> {
        self.block
    }

    fn vote_type(&self) -> VoteType {
        self.kind
    }

    fn validator_address(&self) -> &ValidatorAddress {
        &self.validator
    }

    // Votes carry nothing else here.
    fn extension(&self) -> Option<&SignedExtension<Context>> {
        None
    }

    fn take_extension(&mut self) -> Option<SignedExtension<Context>> {
        None
    }

    fn extend(self, _: SignedExtension<Context>) -> Self {
        self
    }
}
