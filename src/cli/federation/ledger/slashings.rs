//! The part of `ledger verify` that checks each slashing against its fraud proof.

use std::collections::BTreeMap;

use crate::cli::Failure;
use crate::cli::output::{Stdout, printable};
use crate::crypto::Hash;
use crate::dispute::FraudProof;
use crate::error_chain::one_line;
use crate::genesis::Genesis;
use crate::job::federation::verify_proof;
use crate::node::ChainFile;
use crate::protocol::{Conviction, DisputeId, Ledger, LedgerEvent};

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
    pub fn verify(
        mut self,
        chain: &mut ChainFile,
        genesis: &Genesis,
        out: &mut Stdout,
    ) -> Result<(), Failure> {
        let describe = |it: &Conviction| {
            printable(&format!("{} for round {}", genesis.member_name(&it.member), it.exchange))
        };
        while let Some((hash, bytes)) = chain.next_proof(FraudProof::max_bytes(genesis))? {
            // A running node may have added one since it wrote the last block.
            let Some(conviction) = self.convictions.remove(&hash) else { continue };
            let who = describe(&conviction);
            let (proof, fraud) = verify_proof(&bytes, Some(genesis)).map_err(|error| {
                format!("the fraud proof against {who} is not confirmed: {}", one_line(&error))
            })?;
            let (id, transcript) = (proof.transcript.id, proof.transcript.hash());
            // Of a dispute before the first block, only the conviction is known.
            let is_named = [fraud.signer, id.span.author].contains(&conviction.member);
            if self.disputes.get(&hash).map_or(!is_named, |decided| *decided != id)
                || self.transcripts.get(&id).is_some_and(|played| *played != transcript)
            {
                return Err(
                    format!("the fraud proof against {who} is about another dispute").into()
                );
            }
            out.line(format_args!("slashed     {who}: it {}", printable(&fraud.finding)))?;
        }
        let Some((hash, conviction)) = self.convictions.first_key_value() else { return Ok(()) };
        let (who, remedy) = (describe(conviction), "export again once the node has fetched it");
        Err(format!("cannot check the slashing of {who}: {hash}.proof is missing; {remedy}").into())
    }
}
