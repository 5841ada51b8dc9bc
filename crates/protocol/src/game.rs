//! The state machine of one dispute: whose turn it is, which moves are legal, and who has run out
//! of time. It knows nothing about what the hashes mean.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerSignature};
use thiserror::Error;

use super::{
    Action, BlobRef, ClaimedRound, DisputeId, MAX_ANSWER_HASHES, MAX_ANSWERS, Move, Seat,
    Transcript,
};

/// The time for each move, and for the verdict on a proof, in ticks of the audit clock. A move may
/// need a replay, and may have to wait for another, so this is two audit windows.
pub const MOVE_TICKS: u32 = 8;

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
    pub id: DisputeId,
    /// Orders the open disputes by the time since which their next moves are owed.
    pub sequence: u64,
    /// The round whose receipt is challenged.
    pub round: u64,
    /// [`Transcript::hash`], which the next move must name.
    pub hash: Hash,
    /// The challenger's fraud proof, which ends the moves.
    pub proof: Option<BlobRef>,
    /// Whether the proof convicts the author, by the seat of the member that has checked it.
    pub verdicts: BTreeMap<Seat, bool>,
    /// Whether the mover has conceded. The end of the block slashes it.
    pub has_conceded: bool,
    answers: Vec<Vec<Hash>>,
    selections: Vec<u32>,
    signature: Option<PeerSignature>,
    ticks_left: u32,
    /// Whether the current tick is not charged, because the mover has not had all of it.
    is_paused: bool,
}

impl DisputeRecord {
    /// A dispute about the last of a span's `rounds`, in which the author is to move.
    pub fn new(id: DisputeId, sequence: u64, rounds: Vec<ClaimedRound>) -> Self {
        let round = rounds.last().map_or(id.span.first, |last| last.plan.round);
        let answers = Vec::new();
        let selections = Vec::new();
        Self {
            id,
            sequence,
            round,
            hash: Transcript { id, rounds, answers, selections, signature: None }.hash(),
            proof: None,
            verdicts: BTreeMap::new(),
            has_conceded: false,
            answers: Vec::new(),
            selections: Vec::new(),
            signature: None,
            ticks_left: MOVE_TICKS,
            is_paused: true,
        }
    }

    /// The party whose clock runs. While a proof awaits its verdict that is the challenger, which
    /// may be withholding the bytes.
    pub fn mover(&self) -> Party {
        if self.answers.len() == self.selections.len() { Party::Author } else { Party::Challenger }
    }

    /// Whether the game goes on. Once there is a proof, only verdicts are missing.
    pub fn awaits_move(&self) -> bool {
        self.proof.is_none() && !self.has_conceded
    }

    /// The number of answers and selections so far.
    pub fn moves(&self) -> usize {
        self.answers.len() + self.selections.len()
    }

    /// The time that a party has for its next move, in ticks of the audit clock.
    pub fn ticks_left(&self, party: Party) -> u32 {
        if party == self.mover() { self.ticks_left } else { MOVE_TICKS }
    }

    /// The game so far, given the `rounds` with which it began.
    pub fn transcript(&self, rounds: Vec<ClaimedRound>) -> Transcript {
        let answers = self.answers.clone();
        let selections = self.selections.clone();
        Transcript { id: self.id, rounds, answers, selections, signature: self.signature.clone() }
    }

    /// Whether `party` may make this move.
    pub fn examine_move(&self, party: Party, next: &Move) -> Result<(), MoveError> {
        let require = |holds, error| if holds { Ok(()) } else { Err(error) };
        require((next.dispute, next.after) == (self.id, self.hash), MoveError::Stale)?;
        require(party == self.mover() && self.awaits_move(), MoveError::OutOfTurn)?;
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
            (Party::Challenger, Action::Prove(_)) | (_, Action::Concede) => Ok(()),
            _ => Err(MoveError::OutOfTurn),
        }
    }

    /// Makes a move that [`Self::examine_move`] has accepted. `signature` is its transaction's.
    pub fn play(&mut self, action: &Action, signature: Option<&PeerSignature>) {
        self.ticks_left = MOVE_TICKS;
        self.is_paused = true;
        match action {
            Action::Answer(hashes) => {
                self.answers.push(hashes.clone());
                self.signature = signature.cloned();
            }
            Action::Select(index) => self.selections.push(*index),
            // A proof is about the transcript, not part of it.
            Action::Prove(proof) => return self.proof = Some(*proof),
            Action::Concede => return self.has_conceded = true,
        }
        self.hash = action.chain(self.hash);
    }

    /// Whether the member on a seat may state its verdict on `proof`.
    pub fn examine_verdict(&self, seat: Seat, proof: BlobRef) -> Result<(), MoveError> {
        if self.proof != Some(proof) {
            return Err(MoveError::UnknownProof);
        }
        if self.verdicts.contains_key(&seat) { Err(MoveError::RepeatedVerdict) } else { Ok(()) }
    }

    /// Stops the clock for the rest of the current tick, as a move does.
    pub fn pause(&mut self) {
        self.is_paused = true;
    }

    /// Ends a tick of the audit clock.
    pub fn tick(&mut self) {
        if !std::mem::take(&mut self.is_paused) {
            self.ticks_left = self.ticks_left.saturating_sub(1);
        }
    }

    /// The time for the verdict starts anew, because the new key must check the proof again.
    pub(crate) fn withdraw_verdict(&mut self, seat: Seat) {
        if self.verdicts.remove(&seat).is_some() {
            self.restart_clock();
        }
    }

    /// Gives two full audit windows, after the tick in progress.
    pub(crate) fn restart_clock(&mut self) {
        self.ticks_left = MOVE_TICKS;
        self.is_paused = true;
    }

    /// Whether the mover has run out of time.
    pub fn has_timed_out(&self) -> bool {
        self.ticks_left == 0
    }
}
