//! Checks each slashing in a chain against its fraud proof.

use std::collections::BTreeMap;

use super::fraud_proof::{FraudProofError, verify_proof};
use crate::crypto::Hash;
use crate::dispute::FraudProof;
use crate::genesis::Genesis;
use crate::node::{ChainFile, ChainFileError};
use crate::protocol::{Conviction, DisputeId, Ledger, LedgerEvent};

/// Why a slashing is not confirmed. The first field names the member and the round.
#[derive(Debug, thiserror::Error)]
pub enum SlashingError {
    #[error(transparent)]
    File(#[from] ChainFileError),
    #[error("the fraud proof against {0} is not confirmed")]
    InvalidProof(String, #[source] Box<FraudProofError>),
    #[error("the fraud proof against {0} is about another dispute")]
    OtherDispute(String),
    #[error(
        "cannot check the slashing of {0}: {1}.proof is missing; export again once the node has \
         fetched it"
    )]
    MissingProof(String, Hash),
}

/// The slashings of a chain that rest on fraud proofs.
#[derive(Default)]
pub struct Slashings {
    /// By the hash of the proof.
    convictions: BTreeMap<Hash, Conviction>,
    /// The dispute that each proof has decided, unless that was before the first block.
    disputes: BTreeMap<Hash, DisputeId>,
    /// The hash of the last transcript of each dispute that has reached a proof.
    transcripts: BTreeMap<DisputeId, Hash>,
}

impl Slashings {
    /// Begins with those in the ledger before the first block.
    pub fn new(base: &Ledger) -> Self {
        let (mut this, earlier) = (Self::default(), base.convictions().iter());
        this.follow(&Vec::from_iter(earlier.copied().map(LedgerEvent::Convicted)), base);
        this
    }

    /// Takes the events of a block, and the ledger after it.
    pub fn follow(&mut self, events: &[LedgerEvent], ledger: &Ledger) {
        let ended = ledger.disputes().filter(|dispute| dispute.proof.is_some());
        self.transcripts.extend(ended.map(|dispute| (dispute.id, dispute.hash)));
        for event in events {
            match *event {
                LedgerEvent::FraudProved { dispute, proof } => {
                    self.disputes.insert(proof.hash, dispute);
                }
                LedgerEvent::Convicted(conviction) => {
                    self.convictions.extend(conviction.proof.map(|it| (it.hash, conviction)));
                }
                _ => {}
            }
        }
    }

    /// Checks the proofs that follow the last block of `chain`, of which none may be missing.
    /// Returns who did what, for each.
    pub fn verify(
        mut self,
        chain: &mut ChainFile,
        genesis: &Genesis,
    ) -> Result<Vec<String>, SlashingError> {
        let mut findings = Vec::new();
        let describe =
            |it: &Conviction| format!("{} for round {}", genesis.member_name(&it.member), it.round);
        while let Some((hash, bytes)) = chain.next_proof(FraudProof::max_bytes(genesis))? {
            // A running node may have added one since it wrote the last block.
            let Some(conviction) = self.convictions.remove(&hash) else { continue };
            let who = describe(&conviction);
            let (proof, fraud) = verify_proof(&bytes, Some(genesis))
                .map_err(|error| SlashingError::InvalidProof(who.clone(), Box::new(error)))?;
            let (id, transcript) = (proof.transcript.id, proof.transcript.hash());
            // Of a dispute before the first block, only the conviction is known.
            let is_named = [fraud.signer, id.span.author].contains(&conviction.member);
            if self.disputes.get(&hash).map_or(!is_named, |decided| *decided != id)
                || self.transcripts.get(&id).is_some_and(|played| *played != transcript)
            {
                return Err(SlashingError::OtherDispute(who));
            }
            findings.push(format!("{who}: it {}", fraud.finding));
        }
        match self.convictions.first_key_value() {
            Some((hash, it)) => Err(SlashingError::MissingProof(describe(it), *hash)),
            None => Ok(findings),
        }
    }
}
