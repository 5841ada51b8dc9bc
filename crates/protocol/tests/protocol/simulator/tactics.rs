//! How the coalition cheats in disputes. Apart from this, it plays as well as it can.

use neuroshard_protocol::{
    Action, BlobRef, DisputeRecord, Ledger, MAX_ANSWER_HASHES, Move, Payload, Transcript,
};

use super::node::{Context, Node};
use super::scenario::pick;
use super::work::digest;
use crate::bisection;
use crate::random::Random;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tactic {
    /// As the author, it stops moving after this many answers.
    StallAsAuthor(usize),
    /// As the challenger, it stops moving once it has got this many answers.
    StallAsChallenger(usize),
    /// It makes every move just before its time runs out.
    Delay,
    /// It concedes in its turn after this many moves.
    Concede(usize),
    /// Any kind of move in any dispute, with false hashes and proofs that may not exist.
    ArbitraryMoves,
    /// The opposite of the true verdict, without waiting for the proof's bytes.
    FalseVerdicts,
}

impl Tactic {
    /// Every tactic. Those that wait for a point in the game take effect at `depth`.
    pub fn all(depth: usize) -> [Self; 6] {
        [
            Self::StallAsAuthor(depth),
            Self::StallAsChallenger(depth + 1),
            Self::Delay,
            Self::Concede(2 * depth),
            Self::ArbitraryMoves,
            Self::FalseVerdicts,
        ]
    }

    /// Whether its trainer leaves the next move alone.
    pub fn withholds(self, transcript: &Transcript) -> bool {
        let answers = transcript.answers.len();
        match self {
            Self::StallAsAuthor(after) => transcript.is_authors_turn() && answers >= after,
            Self::StallAsChallenger(after) => !transcript.is_authors_turn() && answers >= after,
            Self::Concede(after) => answers + transcript.selections.len() >= after,
            Self::Delay => true,
            Self::ArbitraryMoves | Self::FalseVerdicts => false,
        }
    }

    /// What one identity signs about a dispute for the block after `ledger`.
    pub fn act(
        self,
        record: &DisputeRecord,
        node: &mut Node,
        ledger: &Ledger,
        context: &mut Context,
    ) -> Option<Payload> {
        let dispute = record.id;
        let is_due = match self {
            Self::StallAsAuthor(_) | Self::StallAsChallenger(_) => false,
            Self::Delay => record.ticks_left(record.mover()) <= 2,
            Self::Concede(after) => record.moves() >= after,
            Self::ArbitraryMoves => context.random.chance(0.5),
            Self::FalseVerdicts => record.proof.is_some(),
        };
        let transcript = is_due.then(|| ledger.transcript(&dispute).unwrap())?;
        let is_false = context.truth.is_false(&transcript);
        if self == Self::FalseVerdicts {
            let proof = record.proof?;
            let is_fraud = !bisection::is_fraud(&transcript, proof, is_false);
            return Some(Payload::Verdict { dispute, proof, is_fraud });
        }
        let best = bisection::play(&transcript, is_false).action;
        let action = match self {
            Self::Concede(_) => Action::Concede,
            Self::ArbitraryMoves => arbitrary(&transcript, best, context.random),
            _ => best,
        };
        if let Action::Prove(proof) = action
            && context.random.chance(0.7)
        {
            node.proofs.insert(proof);
        }
        Some(Payload::Move(Move { dispute, after: record.hash, action }))
    }
}

fn arbitrary(transcript: &Transcript, best: Action, random: &mut Random) -> Action {
    match (random.below(4), best) {
        (0, Action::Answer(mut hashes)) => {
            let index = random.below(hashes.len() as u64) as usize;
            hashes[index] = digest(&index);
            Action::Answer(hashes)
        }
        (0 | 1, _) if !transcript.is_authors_turn() => Action::Select(random.below(5) as u32),
        (0..=2, _) => {
            let count = pick(random, &[0, 1, 4, 5, MAX_ANSWER_HASHES, MAX_ANSWER_HASHES + 1]);
            Action::Answer(vec![digest(&count); count])
        }
        _ => {
            let proof = bisection::proof(transcript);
            Action::Prove(pick(random, &[proof, BlobRef { hash: digest(&proof), ..proof }]))
        }
    }
}
