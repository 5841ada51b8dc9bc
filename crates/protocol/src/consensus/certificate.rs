//! Commit certificates: a quorum of precommits for a block.

use borsh::{BorshDeserialize, BorshSerialize};
use core_types::{
    CommitCertificate, NilOrVal, RoundCertificate, RoundCertificateType, ThresholdParam,
    ThresholdParams, VoteType,
};
use neuroshard_base::crypto::{Hash, PeerId, PeerSignature};
use thiserror::Error;

use super::context::{Context, ValidatorSet, round_number};
use super::proposal::{EngineVote, SignedEngineVote, signed_vote};
use super::{SignedVote, Vote, VoteStep};
use crate::quorum::has_two_thirds;
use crate::transaction::encode;
use crate::{Block, Validator};

type EngineError = core_types::CertificateError<Context>;

/// A block's precommits. They are stored forever, so the format is independent of the engine.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub(super) struct BlockCertificate {
    /// The consensus round that decided the block.
    pub round: u32,
    /// Signatures of the precommits.
    pub signatures: Vec<PeerSignature>,
}

/// Why a certificate is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum CertificateError {
    /// The bytes are not a certificate.
    #[error("the certificate cannot be read")]
    Malformed,
    /// A signer is not a validator of this height.
    #[error("{0} is not a validator")]
    UnknownValidator(PeerId),
    /// A validator occurs twice.
    #[error("{0} has signed twice")]
    Repeated(PeerId),
    /// A signature is not valid.
    #[error("the signature of {0} is not valid")]
    Signature(PeerId),
    /// The signers have too few votes.
    #[error("the signers hold {signed} of {total} votes, which is not a quorum")]
    Votes {
        /// Votes of the signers.
        signed: u64,
        /// All votes.
        total: u64,
    },
}

/// Checks that enough votes have decided `block`. `validators` are those of its height.
pub fn verify_certificate(
    federation: Hash,
    block: &Block,
    certificate: &[u8],
    validators: &[Validator],
) -> Result<(), CertificateError> {
    let signed = signed_votes(federation, decode_votes(block, certificate)?, validators)?;
    let total = validators.iter().fold(0, |sum: u64, v| sum.saturating_add(v.votes));
    match has_two_thirds(signed, total) {
        true => Ok(()),
        false => Err(CertificateError::Votes { signed, total }),
    }
}

/// The voting power among `trusted` that has signed a block. Other signers are ignored, so this
/// verifies at most one signature per trusted validator.
pub(crate) fn trusted_votes(
    federation: Hash,
    block: &Block,
    certificate: &[u8],
    trusted: &[Validator],
) -> Result<u64, CertificateError> {
    let is_trusted = |vote: &SignedVote| trusted.iter().any(|it| it.id == vote.signature.signer);
    signed_votes(federation, decode_votes(block, certificate)?.filter(is_trusted), trusted)
}

/// The unverified votes of a block's certificate.
fn decode_votes(
    block: &Block,
    certificate: &[u8],
) -> Result<impl Iterator<Item = SignedVote>, CertificateError> {
    let certificate = BlockCertificate::try_from_slice(certificate);
    let BlockCertificate { round, signatures } =
        certificate.map_err(|_| CertificateError::Malformed)?;
    let height = block.height;
    let block = Some(block.id());
    let vote = Vote { height, round, step: VoteStep::Precommit, block };
    Ok(signatures.into_iter().map(move |signature| SignedVote { vote, signature }))
}

/// Whether a certificate is from the first consensus round of its height.
pub(crate) fn is_first_round(certificate: &[u8]) -> bool {
    BlockCertificate::try_from_slice(certificate).is_ok_and(|it| it.round == 0)
}

/// The claimed signers of a certificate. Signatures are not verified.
pub(crate) fn signers(certificate: &[u8]) -> Result<Vec<PeerId>, CertificateError> {
    let certificate = BlockCertificate::try_from_slice(certificate);
    let certificate = certificate.map_err(|_| CertificateError::Malformed)?;
    Ok(certificate.signatures.iter().map(|signature| signature.signer).collect())
}

/// The voting power that signed `votes`. Signatures must be valid and from distinct validators.
fn signed_votes(
    federation: Hash,
    votes: impl Iterator<Item = SignedVote>,
    validators: &[Validator],
) -> Result<u64, CertificateError> {
    let mut signers: Vec<PeerId> = Vec::new();
    let mut power = 0u64;
    for vote in votes {
        let signer = vote.signature.signer;
        let Some(validator) = validators.iter().find(|v| v.id == signer) else {
            return Err(CertificateError::UnknownValidator(signer));
        };
        if signers.contains(&signer) {
            return Err(CertificateError::Repeated(signer));
        }
        if !vote.verify(federation) {
            return Err(CertificateError::Signature(signer));
        }
        signers.push(signer);
        power = power.saturating_add(validator.votes);
    }
    Ok(power)
}

/// Verifies a consensus round certificate: enough precommits end a round, and votes that include an
/// honest validator skip to a later one.
#[expect(clippy::result_large_err, reason = "the engine's type")]
pub(super) fn verify_round(
    federation: Hash,
    certificate: &RoundCertificate<Context>,
    validators: &ValidatorSet,
    thresholds: ThresholdParams,
) -> Result<(), EngineError> {
    let votes = || certificate.votes(&Context);
    if certificate.cert_type == RoundCertificateType::Skip {
        return verify_votes(federation, votes(), validators, thresholds.honest);
    }
    match votes().find(|vote| vote.message.kind == VoteType::Prevote) {
        Some(prevote) => Err(EngineError::InvalidVoteType(prevote.message.validator)),
        None => verify_votes(federation, votes(), validators, thresholds.quorum),
    }
}

/// Checks that the signers of `votes` have enough votes.
#[expect(clippy::result_large_err, reason = "the engine's type")]
pub(super) fn verify_votes(
    federation: Hash,
    votes: impl Iterator<Item = SignedEngineVote>,
    validators: &ValidatorSet,
    threshold: ThresholdParam,
) -> Result<(), EngineError> {
    let votes = votes.map(|vote| signed_vote(&vote));
    let signed = signed_votes(federation, votes, validators.members()).map_err(|error| {
        let error: Box<dyn std::error::Error + Send + Sync> = error.into();
        EngineError::VerificationError(Some(error.into()))
    })?;
    let total = core_types::ValidatorSet::total_voting_power(validators);
    let expected = threshold.min_expected(total);
    match threshold.is_met(signed, total) {
        true => Ok(()),
        false => Err(EngineError::NotEnoughVotingPower { signed, total, expected }),
    }
}

pub(super) fn precommits(
    certificate: &CommitCertificate<Context>,
) -> impl Iterator<Item = SignedEngineVote> {
    let CommitCertificate { height, round, value_id, .. } = *certificate;
    certificate.commit_signatures.iter().map(move |signature| {
        let block = NilOrVal::Val(value_id);
        let vote = EngineVote {
            kind: VoteType::Precommit,
            height,
            round,
            block,
            validator: signature.address,
        };
        SignedEngineVote::new(vote, signature.signature)
    })
}

pub(super) fn encode_certificate(certificate: &CommitCertificate<Context>) -> Vec<u8> {
    let signatures = certificate.commit_signatures.iter();
    let signatures =
        signatures.map(|s| PeerSignature::from_parts(s.address.0, s.signature)).collect();
    encode(&BlockCertificate { round: round_number(certificate.round), signatures })
}
