//! What the hashes of a dispute mean: the descent from a span to a stage, a cell, an operation and
//! a tile. Parties and judges follow it alike.

use std::ops::Range;

use super::program::TraceProgram;
use super::state::{EMPTY, state_hash};
use super::{Error, tiles};
use crate::crypto::Hash;
use crate::protocol::{MAX_ANSWER_HASHES, Transcript};

/// The part of the computation that is in dispute.
#[derive(Clone, Debug)]
pub struct Disputed {
    pub(super) level: Level,
    /// What the next answer divides: stages, cells, operations or tiles.
    pub(super) range: Range<usize>,
    /// These three are known from the next level on.
    pub(super) stage: usize,
    pub(super) cell: usize,
    pub(super) operation: usize,
    /// The author's hash of the state before it, which the challenger accepts.
    pub(super) before: Hash,
    /// The author's hash of the state after it, or of the tiles, which the challenger disputes.
    pub(super) claimed: Hash,
    /// The author's hashes of the cell's outputs.
    pub(super) outputs: Vec<Hash>,
}

/// What an answer lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Level {
    /// The states after runs of stages.
    Stages,
    /// The states after runs of cells.
    Cells,
    /// The output of each operation, and then the state after the cell.
    Operations,
    /// Subtrees of an output.
    Tiles,
    /// Nothing is left to divide: a judge can recompute the tile.
    Tile,
    /// Likewise: a judge can derive the state after the cell from its outputs.
    State,
}

impl Disputed {
    /// What the last of the selections leaves in dispute, or the part for which the
    /// author has given an answer that contradicts its earlier ones. Also returns the answer for
    /// that part, if there is one.
    pub(super) fn after<'a>(
        program: &TraceProgram,
        transcript: &'a Transcript,
    ) -> Result<(Self, Option<&'a [Hash]>), Error> {
        let mut disputed = Self {
            level: Level::Stages,
            range: 0..program.stages(),
            stage: 0,
            cell: 0,
            operation: 0,
            // A span starts from nothing, and ends in its receipt.
            before: state_hash(&vec![EMPTY; program.slots()]),
            claimed: program.final_hash(program.claim()),
            outputs: Vec::new(),
        };
        for (turn, answer) in transcript.answers.iter().enumerate() {
            match transcript.selections.get(turn).filter(|_| disputed.is_consistent(answer)) {
                Some(index) => disputed = disputed.select(program, answer, *index as usize)?,
                None => return Ok((disputed, Some(answer))),
            }
        }
        Ok((disputed, None))
    }

    /// The stage, once only one is in dispute.
    pub fn stage(&self) -> Option<usize> {
        (self.level != Level::Stages).then_some(self.stage)
    }

    /// The parts for which an answer has a hash: runs of equal length, which is a power of two.
    pub fn parts(&self) -> impl ExactSizeIterator<Item = Range<usize>> + use<> {
        let Range { start, end } = self.range;
        let length = (end - start).div_ceil(MAX_ANSWER_HASHES).next_power_of_two();
        (start..end).step_by(length).map(move |first| first..end.min(first + length))
    }

    /// Whether an answer has the right length and agrees with the disputed hash.
    pub fn is_consistent(&self, answer: &[Hash]) -> bool {
        answer.len() == self.parts().len()
            && match self.level {
                Level::Tiles => tiles::combine(answer) == self.claimed,
                _ => answer.last() == Some(&self.claimed),
            }
    }

    /// Whether a judge can decide it.
    pub(super) fn is_leaf(&self) -> bool {
        matches!(self.level, Level::Tile | Level::State)
    }

    /// Narrows the dispute to part `index` of a consistent answer.
    pub(super) fn select(
        mut self,
        program: &TraceProgram,
        answer: &[Hash],
        index: usize,
    ) -> Result<Self, Error> {
        let part = self.parts().nth(index).ok_or(Error::Invalid("a selection is out of range"))?;
        if matches!(self.level, Level::Stages | Level::Cells) && index > 0 {
            self.before = answer[index - 1];
        }
        (self.range, self.claimed) = (part, answer[index]);
        if self.level == Level::Operations {
            self.outputs = answer[..answer.len() - 1].to_vec();
            self.operation = index;
            (self.level, self.range) =
                match program.cell(self.stage, self.cell).operations.get(index) {
                    Some(operation) => (Level::Tiles, 0..operation.format.tiles()),
                    None => (Level::State, 0..1),
                };
        }
        if self.level == Level::Stages && self.range.len() == 1 {
            self.stage = self.range.start;
            (self.level, self.range) = (Level::Cells, 0..program.cells(self.stage));
        }
        if self.level == Level::Cells && self.range.len() == 1 {
            self.cell = self.range.start;
            let operations = program.cell(self.stage, self.cell).operations.len();
            if operations >= MAX_ANSWER_HASHES {
                return Err(Error::Invalid("a cell has too many operations for one answer"));
            }
            (self.level, self.range) = (Level::Operations, 0..operations + 1);
        }
        if self.level == Level::Tiles && self.range.len() == 1 {
            self.level = Level::Tile;
        }
        Ok(self)
    }
}
