//! The types over which the consensus engine is generic. Their borsh form is that of messages and
//! log entries.

use std::fmt;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use core_types::{LinearTimeouts, NilOrVal, Round, SigningScheme, VoteType};
use neuroshard_base::crypto::{Hash, PeerId, Signature};

use super::proposal::{EngineProposal, EngineVote, ProposedBlock};
use super::proposer_index;
use crate::Validator;

#[derive(Clone, Debug)]
pub(super) struct Context;

impl core_types::Context for Context {
    type Address = ValidatorAddress;
    type Height = Height;
    type ProposalPart = NoPart;
    type Proposal = EngineProposal;
    type Validator = EngineValidator;
    type ValidatorSet = ValidatorSet;
    type Timeouts = LinearTimeouts;
    type Value = ProposedBlock;
    type Vote = EngineVote;
    type Extension = ();
    type SigningScheme = Ed25519;

    fn select_proposer<'a>(
        &self,
        validators: &'a ValidatorSet,
        height: Height,
        round: Round,
    ) -> &'a EngineValidator {
        // A set has at least one member.
        &validators.rotation
            [proposer_index(height.0, round_number(round), validators.rotation.len())]
    }

    fn new_proposal(
        &self,
        height: Height,
        round: Round,
        value: ProposedBlock,
        valid_round: Round,
        proposer: ValidatorAddress,
    ) -> EngineProposal {
        EngineProposal { height, round, valid_round, proposer, value }
    }

    fn new_prevote(
        &self,
        height: Height,
        round: Round,
        block: NilOrVal<Hash>,
        validator: ValidatorAddress,
    ) -> EngineVote {
        EngineVote { kind: VoteType::Prevote, height, round, block, validator }
    }

    fn new_precommit(
        &self,
        height: Height,
        round: Round,
        block: NilOrVal<Hash>,
        validator: ValidatorAddress,
    ) -> EngineVote {
        EngineVote { kind: VoteType::Precommit, height, round, block, validator }
    }
}

/// Messages without a round number are rejected earlier.
pub(super) fn round_number(round: Round) -> u32 {
    round.as_u32().unwrap_or(u32::MAX)
}

/// A validator's key, as the engine's address type. It has the borsh form of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub(super) struct ValidatorAddress(pub PeerId);

impl fmt::Display for ValidatorAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl core_types::Address for ValidatorAddress {}

#[derive(
    Clone,
    Copy,
    Default,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    BorshSerialize,
    BorshDeserialize,
)]
pub(super) struct Height(pub u64);

impl fmt::Display for Height {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl core_types::Height for Height {
    const ZERO: Self = Self(0);
    const INITIAL: Self = Self(1);

    fn increment_by(&self, n: u64) -> Self {
        Self(self.0.saturating_add(n))
    }

    fn decrement_by(&self, n: u64) -> Option<Self> {
        self.0.checked_sub(n).map(Self)
    }

    fn as_u64(&self) -> u64 {
        self.0
    }
}

/// A [`Validator`] with votes, as the engine sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EngineValidator {
    address: ValidatorAddress,
    votes: u64,
}

impl From<&Validator> for EngineValidator {
    fn from(member: &Validator) -> Self {
        Self { address: ValidatorAddress(member.id), votes: member.votes }
    }
}

impl core_types::Validator<Context> for EngineValidator {
    fn address(&self) -> &ValidatorAddress {
        &self.address
    }

    fn public_key(&self) -> &PeerId {
        &self.address.0
    }

    fn voting_power(&self) -> u64 {
        self.votes
    }
}

/// The validators of a height, ascending. There is at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ValidatorSet {
    members: Arc<[Validator]>,
    /// `members`, in the same order.
    validators: Arc<[EngineValidator]>,
    /// `members`, in the order in which they propose.
    rotation: Arc<[EngineValidator]>,
    total_votes: u64,
}

impl ValidatorSet {
    /// `members` propose in this order. Omits those without votes. `None` if the set is empty, has
    /// a duplicate, or has enough votes to overflow the engine's arithmetic.
    pub fn new(members: &[Validator]) -> Option<Self> {
        let mut members: Vec<Validator> = members.iter().filter(|m| m.votes > 0).copied().collect();
        let rotation = members.iter().map(EngineValidator::from).collect();
        members.sort_by_key(|member| member.id);
        let total_votes = members.iter().try_fold(0u64, |sum, m| sum.checked_add(m.votes))?;
        let distinct = members.windows(2).all(|pair| pair[0].id != pair[1].id);
        let valid = distinct && (1..1 << 62).contains(&total_votes);
        let validators = members.iter().map(EngineValidator::from).collect();
        valid.then(|| Self { members: members.into(), validators, rotation, total_votes })
    }

    pub fn members(&self) -> &[Validator] {
        &self.members
    }
}

impl core_types::ValidatorSet<Context> for ValidatorSet {
    fn count(&self) -> usize {
        self.members.len()
    }

    fn total_voting_power(&self) -> u64 {
        self.total_votes
    }

    fn get_by_address(&self, address: &ValidatorAddress) -> Option<&EngineValidator> {
        let index = self.members.binary_search_by_key(&address.0, |member| member.id).ok()?;
        self.validators.get(index)
    }

    fn get_by_index(&self, index: usize) -> Option<&EngineValidator> {
        self.validators.get(index)
    }
}

/// Blocks travel whole, in proposals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NoPart;

impl core_types::ProposalPart<Context> for NoPart {
    fn is_first(&self) -> bool {
        true
    }

    fn is_last(&self) -> bool {
        true
    }
}

/// The engine only needs the types. It asks its host for signatures and checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ed25519;

impl SigningScheme for Ed25519 {
    type DecodingError = &'static str;
    type Signature = Signature;
    type PublicKey = PeerId;
    type PrivateKey = ();

    fn decode_signature(bytes: &[u8]) -> Result<Signature, &'static str> {
        bytes.try_into().map(Signature).map_err(|_| "a signature has 64 bytes")
    }

    fn encode_signature(signature: &Signature) -> Vec<u8> {
        signature.0.to_vec()
    }

    fn decode_public_key(bytes: &[u8]) -> Result<PeerId, &'static str> {
        bytes.try_into().map(PeerId).map_err(|_| "a public key has 32 bytes")
    }

    fn encode_public_key(key: &PeerId) -> Vec<u8> {
        key.0.to_vec()
    }
}
