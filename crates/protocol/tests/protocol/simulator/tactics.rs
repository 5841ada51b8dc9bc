//! How the coalition cheats in disputes. Apart from this, it plays as well as it can.

use neuroshard_protocol::{
    Action, BlobRef, DisputeRecord, Ledger, MAX_ANSWER_HASHES, Move, Party, Payload,
};

use super::node::{Context, Node};
use super::scenario::pick;
use super::work::digest;
use crate::bisection;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tactic {
    StallAsAuthor,
    StallAsChallenger,
    /// Any kind of move in any dispute, with false hashes and proofs that may not exist.
    ArbitraryMoves,
    /// The opposite of the true verdict, without waiting for the proof's bytes.
    FalseVerdicts,
}

impl Tactic {
    pub const ALL: [Self; 4] =
        [Self::StallAsAuthor, Self::StallAsChallenger, Self::ArbitraryMoves, Self::FalseVerdicts];

    /// What one identity signs about a dispute for the block after `ledger`.
    pub fn act(
        self,
        record: &DisputeRecord,
        node: &mut Node,
        ledger: &Ledger,
        context: &mut Context,
    ) -> Option<Payload> {
        let (dispute, random) = (record.id, &mut *context.random);
        let transcript = ledger.transcript(&dispute).unwrap();
        let is_false = context.truth.is_false(&transcript);
        if let (Self::FalseVerdicts, Some(proof)) = (self, record.proof) {
            let is_fraud = !bisection::is_fraud(&transcript, proof, is_false);
            return Some(Payload::Verdict { dispute, proof, is_fraud });
        }
        if self != Self::ArbitraryMoves || random.chance(0.5) {
            return None;
        }
        let action = match (random.below(4), bisection::play(&transcript, is_false).action) {
            (0, Action::Answer(mut hashes)) => {
                let index = random.below(hashes.len() as u64) as usize;
                hashes[index] = digest(&index);
                Action::Answer(hashes)
            }
            (0 | 1, _) if record.mover() == Party::Challenger => {
                Action::Select(random.below(5) as u32)
            }
            (0..=2, _) => {
                let count = pick(random, &[0, 1, 4, 5, MAX_ANSWER_HASHES, MAX_ANSWER_HASHES + 1]);
                Action::Answer(vec![digest(&count); count])
            }
            _ => {
                let proof = bisection::proof(&transcript);
                let proof = pick(random, &[proof, BlobRef { hash: digest(&proof), ..proof }]);
                node.proofs.extend(random.chance(0.7).then_some(proof));
                Action::Prove(proof)
            }
        };
        Some(Payload::Move(Move { dispute, after: record.hash, action }))
    }
}
