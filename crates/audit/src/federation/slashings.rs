//! Lists the slashings in a chain, and checks those that rest on fraud proofs.

use std::collections::BTreeMap;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_diloco::dispute::FraudProof;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node::{ChainFile, ChainFileError};
use neuroshard_protocol::{Conviction, DisputeId, Ledger, LedgerEvent};
use neuroshard_run::job::seat_name;

use super::fraud_proof::{FraudProofError, verify_proof};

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

impl Diagnose for SlashingError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::InvalidProof(_, error) => error.diagnose().context(self.to_string()),
            _ => Diagnostic::from_error(self),
        }
    }
}

/// The slashings of a chain.
#[derive(Default)]
pub struct Slashings {
    /// Oldest first.
    convictions: Vec<Conviction>,
    /// The dispute that each proof has decided, unless that was before the first block.
    disputes: BTreeMap<Hash, DisputeId>,
    /// The hash of the last transcript of each dispute that has reached a proof.
    transcripts: BTreeMap<DisputeId, Hash>,
}

impl Slashings {
    /// Starts with the slashings in the ledger before the first block.
    pub fn new(base: &Ledger) -> Self {
        let mut this = Self::default();
        let earlier = base.convictions().recent().iter();
        this.follow(&Vec::from_iter(earlier.copied().map(LedgerEvent::Convicted)), base);
        this
    }

    /// Takes the events of a block, and the ledger after it.
    pub fn follow(&mut self, events: &[LedgerEvent], ledger: &Ledger) {
        let ended = ledger.spans().disputes().filter(|dispute| dispute.proof.is_some());
        self.transcripts.extend(ended.map(|dispute| (dispute.id, dispute.hash)));
        for event in events {
            match *event {
                LedgerEvent::FraudProved { dispute, proof } => {
                    self.disputes.insert(proof.hash, dispute);
                }
                LedgerEvent::Convicted(conviction) => self.convictions.push(conviction),
                _ => {}
            }
        }
    }

    /// Checks the proofs that follow the last block of `chain`, of which none may be missing.
    /// Returns who did what, for each slashing in order. A concession, a timeout, a lost challenge
    /// and a double vote have no proof, because the blocks themselves establish them.
    pub fn verify(
        self,
        chain: &mut ChainFile,
        genesis: &Genesis,
    ) -> Result<Vec<String>, SlashingError> {
        let mut proved = BTreeMap::new();
        while let Some((hash, bytes)) = chain.next_proof(FraudProof::max_bytes(genesis))? {
            // A running node may have added one since it wrote the last block.
            for conviction in self.convictions.iter().filter(|it| proof_hash(it) == Some(hash)) {
                proved.insert(hash, self.check_proof(conviction, hash, &bytes, genesis)?);
            }
        }
        let explain = |conviction: &Conviction| {
            let who = describe(conviction, genesis);
            let Some(hash) = proof_hash(conviction) else {
                return Ok(format!("{who}: {}", conviction.offence));
            };
            match proved.get(&hash) {
                Some(finding) => Ok(format!("{who}: it {finding}")),
                None => Err(SlashingError::MissingProof(who, hash)),
            }
        };
        self.convictions.iter().map(explain).collect()
    }

    /// Checks that the proof with this `hash` supports a conviction. Returns what it shows.
    fn check_proof(
        &self,
        conviction: &Conviction,
        hash: Hash,
        bytes: &[u8],
        genesis: &Genesis,
    ) -> Result<String, SlashingError> {
        let who = describe(conviction, genesis);
        let (proof, fraud) = verify_proof(bytes, Some(genesis))
            .map_err(|error| SlashingError::InvalidProof(who.clone(), Box::new(error)))?;
        let id = proof.transcript.id;
        let transcript = proof.transcript.hash();
        // Of a dispute before the first block, only the conviction is known.
        let is_named = [fraud.signer, id.span.author].contains(&conviction.member);
        if self.disputes.get(&hash).map_or(!is_named, |decided| *decided != id)
            || self.transcripts.get(&id).is_some_and(|played| *played != transcript)
        {
            return Err(SlashingError::OtherDispute(who));
        }
        Ok(fraud.finding.to_string())
    }
}

fn proof_hash(conviction: &Conviction) -> Option<Hash> {
    conviction.proof.map(|proof| proof.hash)
}

fn describe(conviction: &Conviction, genesis: &Genesis) -> String {
    let Conviction { seat, member, round, .. } = conviction;
    format!("{} for round {round}", seat_name(genesis, *seat, member))
}
