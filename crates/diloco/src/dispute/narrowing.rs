//! How far a dispute has been narrowed down, in words. No verdict depends on it.

use neuroshard_protocol::Transcript;
use serde::{Deserialize, Serialize};

use super::bisection::{Disputed, Level};
use super::{Error, TraceProgram};
use crate::genesis::Genesis;

/// The first part of a computation on which the parties of a dispute disagree, at one level.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisputedPart {
    pub level: TraceLevel,
    /// Such as `step 3 of round 2`, or `the qkv matmul`.
    pub name: String,
    /// The number of parts from which it was selected.
    pub among: usize,
}

/// The levels through which a dispute descends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TraceLevel {
    /// An inner step, the start of the span, or the encoding of an update.
    Stage,
    /// A part of a stage, such as one layer of one micro-batch.
    Cell,
    /// One output of one kernel.
    Operation,
    /// The block of that output that a judge recomputes.
    Tile,
}

impl DisputedPart {
    /// The parts that the challenger has selected in `transcript`, from the largest down.
    ///
    /// # Errors
    /// If the ledger could not have accepted the transcript.
    pub fn all(genesis: &Genesis, transcript: &Transcript) -> Result<Vec<Self>, Error> {
        let program = TraceProgram::new(genesis, transcript)?;
        let (disputed, _) = Disputed::after(&program, transcript)?;
        Ok(disputed.narrowing(&program))
    }
}

impl Disputed {
    /// The levels that the dispute has descended past.
    pub(super) fn narrowing(&self, program: &TraceProgram) -> Vec<DisputedPart> {
        let mut parts = Vec::new();
        let mut add = |level, name, among| parts.push(DisputedPart { level, name, among });
        let Some(stage) = self.stage() else { return Vec::new() };
        add(TraceLevel::Stage, program.stage_name(stage), program.stages());
        if self.level == Level::Cells {
            return parts;
        }
        let cell = program.cell(stage, self.cell);
        let name = match &cell.name[..] {
            "" => program.unnamed_cell(stage).to_owned(),
            name => name.to_owned(),
        };
        add(TraceLevel::Cell, name, program.cells(stage));
        if self.level == Level::Operations {
            return parts;
        }
        let operation = cell.operations.get(self.operation);
        let name = operation.map_or("the hash of its state", |operation| &operation.name);
        add(TraceLevel::Operation, name.to_owned(), cell.operations.len());
        if let Some(operation) = operation.filter(|_| self.level == Level::Tile) {
            let tile = self.range.start;
            let window = operation.format.describe(&operation.format.tile_window(tile));
            let name = window.strip_prefix(", ").map_or(format!("block {tile}"), str::to_owned);
            add(TraceLevel::Tile, name, operation.format.tiles());
        }
        parts
    }
}
