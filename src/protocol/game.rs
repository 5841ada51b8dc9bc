//! The state machine of one dispute: whose turn it is, which moves are legal, and who has run out
//! of time. It knows nothing about what the hashes mean.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use thiserror::Error;

use super::{
    Action, BlobRef, ClaimedExchange, DisputeId, MAX_ANSWER_HASHES, MAX_ANSWERS, Move, Transcript,
};
use crate::crypto::{Hash, PeerSignature};

/// Each party's time budget for a whole game, in ticks of the audit clock: three audit windows.
pub const DISPUTE_BUDGET_TICKS: u32 = 12;

/// A side in a dispute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Party {
    /// The author of the span.
    Author,
    /// The auditor that has challenged it.
    Challenger,
}

/// Why a move or a verdict is illegal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum MoveError {
    /// The move is a replay, or belongs to another game.
    #[error("the move does not follow the last one in the dispute")]
    Stale,
    /// It is the other party's turn, or the other party's kind of move, or the game is over.
    #[error("it is not the member's turn to make this move")]
    OutOfTurn,
    /// The answer is empty or too long.
    #[error("the answer has {0} hashes; 1 to {MAX_ANSWER_HASHES} are allowed")]
    AnswerSize(usize),
    /// The selection is out of range.
    #[error("the last answer has no hash at index {0}")]
    Index(u32),
    /// The game has reached its greatest depth.
    #[error("after {MAX_ANSWERS} answers the challenger must publish its proof")]
    ProofDue,
    /// The verdict is about other bytes.
    #[error("the dispute has no such proof")]
    UnknownProof,
    /// A verdict is final.
    #[error("the member has already stated its verdict")]
    RepeatedVerdict,
}

/// An open dispute.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DisputeRecord {
    /// Its identity.
    pub id: DisputeId,
    /// The exchange whose receipt is challenged.
    pub exchange: u64,
    /// [`Transcript::hash`], which the next move must name.
    pub hash: Hash,
    /// The challenger's fraud proof, which ends the moves.
    pub proof: Option<BlobRef>,
    /// Whether the proof convicts the author, by the seat of the member that has checked it.
    pub verdicts: BTreeMap<u32, bool>,
    answers: Vec<Vec<Hash>>,
    selections: Vec<u32>,
    signature: Option<PeerSignature>,
    author_ticks: u32,
    challenger_ticks: u32,
    /// Whether the current tick has seen a move, or the challenge.
    has_moved: bool,
}

impl DisputeRecord {
    /// A dispute about the last of a span's `exchanges`, in which the author is to move.
    pub fn new(id: DisputeId, exchanges: Vec<ClaimedExchange>) -> Self {
        let exchange = exchanges.last().map_or(id.span.first, |last| last.plan.exchange);
        let (answers, selections) = (Vec::new(), Vec::new());
        Self {
            id,
            exchange,
            hash: Transcript { id, exchanges, answers, selections, signature: None }.hash(),
            proof: None,
            verdicts: BTreeMap::new(),
            answers: Vec::new(),
            selections: Vec::new(),
            signature: None,
            author_ticks: DISPUTE_BUDGET_TICKS,
            challenger_ticks: DISPUTE_BUDGET_TICKS,
            has_moved: true,
        }
    }

    /// The party whose clock runs. While a proof awaits its verdict that is the challenger, which
    /// may be withholding the bytes.
    pub fn mover(&self) -> Party {
        if self.answers.len() == self.selections.len() { Party::Author } else { Party::Challenger }
    }

    /// The number of answers and selections so far.
    pub fn moves(&self) -> usize {
        self.answers.len() + self.selections.len()
    }

    /// What is left of a party's time budget, in ticks of the audit clock.
    pub fn ticks_left(&self, party: Party) -> u32 {
        match party {
            Party::Author => self.author_ticks,
            Party::Challenger => self.challenger_ticks,
        }
    }

    /// The game so far, given the `exchanges` with which it began.
    pub fn transcript(&self, exchanges: Vec<ClaimedExchange>) -> Transcript {
        let (answers, selections) = (self.answers.clone(), self.selections.clone());
        Transcript {
            id: self.id,
            exchanges,
            answers,
            selections,
            signature: self.signature.clone(),
        }
    }

    /// Whether `party` may make this move.
    pub fn examine_move(&self, party: Party, next: &Move) -> Result<(), MoveError> {
        let require = |holds, error| if holds { Ok(()) } else { Err(error) };
        require((next.dispute, next.after) == (self.id, self.hash), MoveError::Stale)?;
        require(party == self.mover() && self.proof.is_none(), MoveError::OutOfTurn)?;
        match (party, &next.action) {
            (Party::Author, Action::Answer(hashes)) => {
                let count = hashes.len();
                require((1..=MAX_ANSWER_HASHES).contains(&count), MoveError::AnswerSize(count))
            }
            (Party::Challenger, Action::Select(index)) => {
                require(self.answers.len() < MAX_ANSWERS, MoveError::ProofDue)?;
                let count = self.answers.last().map_or(0, Vec::len);
                require((*index as usize) < count, MoveError::Index(*index))
            }
            (Party::Challenger, Action::Prove(_)) => Ok(()),
            _ => Err(MoveError::OutOfTurn),
        }
    }

    /// Makes a move that [`Self::examine_move`] has accepted. `signature` is its transaction's.
    pub fn play(&mut self, action: &Action, signature: Option<&PeerSignature>) {
        self.has_moved = true;
        match action {
            Action::Answer(hashes) => {
                self.answers.push(hashes.clone());
                self.signature = signature.cloned();
            }
            Action::Select(index) => self.selections.push(*index),
            // A proof is about the transcript, not part of it.
            Action::Prove(proof) => return self.proof = Some(*proof),
        }
        self.hash = action.chain(self.hash);
    }

    /// Whether the member on a seat may state its verdict on `proof`.
    pub fn examine_verdict(&self, seat: u32, proof: BlobRef) -> Result<(), MoveError> {
        if self.proof != Some(proof) {
            return Err(MoveError::UnknownProof);
        }
        if self.verdicts.contains_key(&seat) { Err(MoveError::RepeatedVerdict) } else { Ok(()) }
    }

    /// Ends a tick of the audit clock. Returns the party that defaults, if one does.
    ///
    /// Only a tick without any move is charged, because only that was wholly one party's. The
    /// moves are bounded, and so are the free ticks.
    pub fn tick(&mut self) -> Option<Party> {
        if std::mem::take(&mut self.has_moved) {
            return None;
        }
        let party = self.mover();
        let left = match party {
            Party::Author => &mut self.author_ticks,
            Party::Challenger => &mut self.challenger_ticks,
        };
        *left = left.saturating_sub(1);
        (*left == 0).then_some(party)
    }
}
