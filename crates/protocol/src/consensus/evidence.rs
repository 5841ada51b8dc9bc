//! Evidence of equivocation: two conflicting votes signed by one validator.
//!
//! Breaking a lock without a double vote ("amnesia") is not punished yet. That attack takes more
//! than a third of the votes.

use borsh::BorshDeserialize;
use neuroshard_base::crypto::{Hash, PeerId};

use super::SignedVote;
use crate::transaction::encode;

/// Encodes two conflicting votes as evidence.
pub(super) fn new_evidence(first: &SignedVote, second: &SignedVote) -> Vec<u8> {
    encode(&(first, second))
}

/// The validator that `evidence` convicts, if it does, and the height of its votes. Whether it was
/// a validator then is not checked. The order of the two votes does not matter, so the same fault
/// can have several proofs.
pub fn convict(federation: Hash, evidence: &[u8]) -> Option<(PeerId, u64)> {
    let (first, second) = <(SignedVote, SignedVote)>::try_from_slice(evidence).ok()?;
    let guilty =
        first.contradicts(&second) && first.verify(federation) && second.verify(federation);
    guilty.then_some((first.signature.signer, first.vote.height))
}
