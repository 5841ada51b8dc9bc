//! A party's move, from the transcript and from its own replay.

use neuroshard_base::crypto::Hash;
use neuroshard_protocol::Transcript;

use super::bisection::{Disputed, Level};
use super::cell::Operands;
use super::proof::Witness;
use super::{Error, FraudProof, Interpreter, TraceProgram};
use crate::genesis::Genesis;

/// The next move of a dispute, for whichever party is to make it.
#[derive(Debug)]
pub struct Turn<'a> {
    transcript: &'a Transcript,
    program: &'a TraceProgram,
    disputed: Disputed,
    /// The author's answer, if the challenger is to move.
    answer: Option<&'a [Hash]>,
    is_bluffing: bool,
}

/// What a party must replay for a [`Turn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Need {
    Nothing,
    /// The hashes of the states after these numbers of stages, which ascend.
    Hashes(Vec<usize>),
    /// The state after this number of stages.
    State(usize),
}

/// What a [`Need`] asks for.
#[allow(clippy::large_enum_variant, reason = "there is one per move")]
pub enum Replayed<'a> {
    Nothing,
    Hashes(Vec<Hash>),
    /// An interpreter with the state.
    State(Interpreter<'a>),
}

/// A move, with the contents of its proof.
#[derive(Debug)]
pub enum NextMove {
    Answer(Vec<Hash>),
    /// The first part of the answer that the challenger disputes.
    Select(u32),
    /// The challenger's proof.
    Prove(Box<FraudProof>),
}

impl<'a> Turn<'a> {
    /// The turn after `transcript`.
    pub fn new(program: &'a TraceProgram, transcript: &'a Transcript) -> Result<Self, Error> {
        let (disputed, answer) = Disputed::after(program, transcript)?;
        if answer.is_some() == (transcript.answers.len() == transcript.selections.len()) {
            return Err(Error::Inconsistent);
        }
        Ok(Self { transcript, program, disputed, answer, is_bluffing: false })
    }

    /// For a Byzantine author: a list of states ends in the disputed hash, whatever was computed.
    pub(crate) fn bluffing(self) -> Self {
        Self { is_bluffing: matches!(self.disputed.level, Level::Stages | Level::Cells), ..self }
    }

    pub fn need(&self) -> Need {
        let is_malformed = self.answer.is_some_and(|answer| !self.disputed.is_consistent(answer));
        match self.disputed.stage() {
            _ if is_malformed || self.disputed.is_leaf() => Need::Nothing,
            Some(stage) => Need::State(stage),
            None => Need::Hashes(self.disputed.parts().map(|part| part.end).collect()),
        }
    }

    /// The move.
    ///
    /// # Errors
    /// [`Error::Inconsistent`] if the replay contradicts this party's earlier moves, and
    /// [`Error::NoDifference`] if it shows that the challenge was wrong.
    pub fn play(self, genesis: &Genesis, replayed: Replayed<'_>) -> Result<NextMove, Error> {
        let kernels = if let Replayed::State(it) = &replayed { Some(it.kernels()) } else { None };
        let Self { transcript, program, disputed, answer, is_bluffing } = self;
        let prove = |witness| {
            let proof = FraudProof::new(genesis, transcript, witness);
            // A proof that does not hold would get this member slashed.
            if let Some(kernels) = kernels {
                proof.verify(kernels).map_err(|_| Error::Inconsistent)?;
            }
            if proof.to_bytes().len() as u64 > FraudProof::max_bytes(genesis) {
                return Err(Error::Invalid("it is too large for the nodes to accept"));
            }
            Ok(NextMove::Prove(Box::new(proof)))
        };
        let (mut own, interpreter) = match (replayed, answer) {
            (Replayed::Hashes(hashes), _) => (hashes, None),
            (Replayed::State(mut it), _) => (it.answer(&disputed)?, Some(it)),
            // The challenger has selected a leaf instead of proving it wrong.
            (Replayed::Nothing, None) => (vec![disputed.claimed], None),
            (Replayed::Nothing, Some(answer)) if disputed.is_consistent(answer) => {
                return Err(Error::Inconsistent);
            }
            (Replayed::Nothing, Some(_)) => return prove(Witness::default()),
        };
        let Some(answer) = answer else {
            if let Some(last) = own.last_mut().filter(|_| is_bluffing) {
                *last = disputed.claimed;
            }
            return disputed
                .is_consistent(&own)
                .then_some(NextMove::Answer(own))
                .ok_or(Error::Inconsistent);
        };
        let first = own.iter().zip(answer).position(|(own, other)| own != other);
        let selection = first.ok_or(Error::NoDifference)?;
        let next = disputed.select(program, answer, selection)?;
        let selection = selection as u32;
        match interpreter.filter(|_| next.is_leaf()) {
            Some(it) => prove(Witness { selection, openings: it.witness(&next)? }),
            None => Ok(NextMove::Select(selection)),
        }
    }
}
