//! The bisection game between the author of a span and its challenger (Canetti et al. 2011,
//! "Practical delegation of computation using multiple servers"; Verde, arXiv:2502.19405).
//!
//! The author answers with hashes of its execution trace, and the challenger selects the first that
//! it disputes: a step, then a cell, an operation, and a tile of its output. The challenger's last
//! move is a fraud proof. The ledger keeps the turns and the clocks. What the hashes mean, and so
//! whether a proof holds, is decided by `dispute::FraudProof` on every node.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Domain, Hash, PeerId, PeerSignature};
use serde::{Deserialize, Serialize};

use super::transaction::encode;
use super::{BlobRef, DataShare, Payload, RoundPlan, SpanId, Transaction, UpdateReceipt};

/// The most hashes in an answer. A power of two.
pub const MAX_ANSWER_HASHES: usize = 2048;
/// The most answers in a game: enough for the longest span of the largest model.
pub const MAX_ANSWERS: usize = 12;

/// Identifies a dispute. A span has one for each challenger.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
pub struct DisputeId {
    pub span: SpanId,
    /// The challenger's key at the time of the challenge.
    pub challenger: PeerId,
}

/// A round of a disputed span: what its author was assigned, and what it claims.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct ClaimedRound {
    /// Steps, model size, learning rates and data mixture.
    pub plan: RoundPlan,
    /// The author's data.
    pub data: DataShare,
    /// The author's receipt.
    pub receipt: UpdateReceipt,
}

/// A dispute so far: everything that the next move, or a judge, needs besides the genesis file.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct Transcript {
    pub id: DisputeId,
    /// The span, from its first round to the one whose receipt is challenged.
    pub rounds: Vec<ClaimedRound>,
    /// The author's answers. It moves first.
    #[borsh(deserialize_with = "read_answers")]
    pub answers: Vec<Vec<Hash>>,
    /// The index that the challenger has selected in each answer; one fewer while it is to move.
    pub selections: Vec<u32>,
    /// The signature of the transaction with the last answer. It covers all that came before.
    pub signature: Option<PeerSignature>,
}

/// A move in a dispute.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct Move {
    pub dispute: DisputeId,
    /// [`Transcript::hash`] before this move.
    pub after: Hash,
    /// What the party does.
    pub action: Action,
}

/// What a party does in its turn.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub enum Action {
    /// The author splits what was selected into parts, and gives the hash of each.
    Answer(Vec<Hash>),
    /// The challenger disputes this part of the last answer, and none before it.
    Select(u32),
    /// The challenger publishes a fraud proof, whose bytes travel outside of blocks.
    Prove(BlobRef),
    /// Either party gives up, and is slashed.
    Concede,
}

impl Transcript {
    /// Whether the author is to move.
    pub fn is_authors_turn(&self) -> bool {
        self.answers.len() == self.selections.len()
    }

    /// A hash chain over the claim and the moves.
    pub fn hash(&self) -> Hash {
        self.hash_after(self.answers.len() + self.selections.len())
    }

    /// Who has signed the last answer, and with it the claim and all earlier moves. `None` unless
    /// the challenger is to move and the signature is valid in this federation.
    pub fn signer(&self, federation: Hash) -> Option<PeerId> {
        let (last, earlier) = self.answers.split_last()?;
        let after = self.hash_after(2 * earlier.len());
        let action = Action::Answer(last.clone());
        let payload = Payload::Move(Move { dispute: self.id, after, action });
        let transaction = Transaction { payload, signature: self.signature.clone()? };
        let is_valid = earlier.len() == self.selections.len() && transaction.verify(federation);
        is_valid.then(|| transaction.member())
    }

    fn hash_after(&self, moves: usize) -> Hash {
        let claim = Hash::digest(Domain::Dispute, &encode(&(self.id, &self.rounds)));
        let selections = self.selections.iter().map(|index| Some(Action::Select(*index)));
        let turns = self.answers.iter().zip(selections.chain([None]));
        let actions = turns.flat_map(|(answer, next)| [Some(Action::Answer(answer.clone())), next]);
        actions.flatten().take(moves).fold(claim, |hash, action| action.chain(hash))
    }
}

impl Action {
    /// The hash of a transcript after this action, from the one before it.
    pub(super) fn chain(&self, before: Hash) -> Hash {
        Hash::digest(Domain::Dispute, &encode(&(before, self)))
    }
}

/// Decodes at most [`MAX_ANSWERS`] answers. An empty one takes six times its bytes in memory.
fn read_answers(reader: &mut impl io::Read) -> io::Result<Vec<Vec<Hash>>> {
    match u32::deserialize_reader(reader)? as usize {
        count @ ..=MAX_ANSWERS => (0..count).map(|_| Vec::deserialize_reader(reader)).collect(),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
