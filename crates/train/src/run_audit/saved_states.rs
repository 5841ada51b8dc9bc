//! Compares the checkpoints of a run with replayed states.

use std::path::{Path, PathBuf};

use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::SavedCheckpoint;

use super::Mismatch;
use crate::Trainer;

/// The checkpoints in a directory. Receipts do not cover those inside a segment, and any of them
/// may have been replaced by another model.
#[derive(Debug)]
pub struct SavedStates {
    dir: PathBuf,
    steps: Vec<u64>,
}

/// A checkpoint that differs from the true state at its step.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct FalseCheckpoint {
    pub checkpoint: PathBuf,
    pub differences: Vec<Mismatch>,
}

impl SavedStates {
    /// Lists the checkpoints in `dir`, which need not exist.
    pub fn list(dir: &Path) -> Result<Self, checkpoint::Error> {
        let steps = if dir.is_dir() { checkpoint::list_steps(dir)? } else { Vec::new() };
        Ok(Self { dir: dir.to_owned(), steps })
    }

    /// Compares the state of `trainer` with the checkpoint of its step, if there is one.
    /// Collective.
    pub fn compare(&self, trainer: &Trainer) -> Result<Option<FalseCheckpoint>, crate::Error> {
        if !self.steps.contains(&trainer.steps_done()) {
            return Ok(None);
        }
        let state = trainer.state_roots()?;
        let checkpoint = checkpoint::path_for_step(&self.dir, trainer.steps_done());
        // If only one rank failed to read it, the others would wait for that rank.
        let saved =
            SavedCheckpoint::open_on_all_ranks(&checkpoint, trainer.mesh().world().as_ref());
        let differences = match saved {
            Ok(saved) => Mismatch::between(&state, &saved.state_roots()),
            Err(error) => vec![Mismatch::Unreadable(error.to_string())],
        };
        Ok((!differences.is_empty()).then_some(FalseCheckpoint { checkpoint, differences }))
    }
}
