//! Compares the checkpoints of a run with its receipts and with replayed states.

use std::path::{Path, PathBuf};

use super::Mismatch;
use crate::checkpoint::SavedCheckpoint;
use crate::train::{SegmentReceiptLog, Trainer};
use crate::{checkpoint, collective, train};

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

/// How a checkpoint relates to the receipts.
#[derive(Debug)]
pub enum CheckpointStatus {
    Matches,
    Differs(Vec<Mismatch>),
    Damaged(checkpoint::Error),
    /// Only a replay can check it. That matters most for the latest one, the model that is used.
    InsideSegment {
        is_latest: bool,
    },
    AfterLastReceipt,
}

impl SavedStates {
    /// Lists the checkpoints in `dir`, which need not exist.
    pub fn list(dir: &Path) -> Result<Self, checkpoint::Error> {
        let steps = if dir.is_dir() { checkpoint::list_steps(dir)? } else { Vec::new() };
        Ok(Self { dir: dir.to_owned(), steps })
    }

    /// Compares the state of `trainer` with the checkpoint of its step, if there is one.
    /// Collective.
    pub fn compare(&self, trainer: &Trainer) -> Result<Option<FalseCheckpoint>, train::Error> {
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

    /// Reads every byte of each checkpoint in turn, and compares it with `receipts`.
    pub fn verify(
        &self,
        receipts: &SegmentReceiptLog,
    ) -> impl Iterator<Item = (PathBuf, CheckpointStatus)> {
        let segments = receipts.segments.len();
        let latest = self.steps.iter().max().copied();
        self.steps.iter().map(move |&step| {
            let path = checkpoint::path_for_step(&self.dir, step);
            let claimed = (0..=segments).map(|i| receipts.before(i)).find(|(end, _)| *end == step);
            let found = SavedCheckpoint::open(&path).and_then(|saved| {
                saved.verify(collective::single_rank().as_ref())?;
                Ok(saved.state_roots())
            });
            let status = match (claimed, found) {
                (_, Err(error)) => CheckpointStatus::Damaged(error),
                (None, _) if step < receipts.before(segments).0 => {
                    CheckpointStatus::InsideSegment { is_latest: latest == Some(step) }
                }
                (None, _) => CheckpointStatus::AfterLastReceipt,
                (Some((_, claimed)), Ok(found)) if claimed == found => CheckpointStatus::Matches,
                (Some((_, claimed)), Ok(found)) => {
                    CheckpointStatus::Differs(Mismatch::between(&found, &claimed))
                }
            };
            (path, status)
        })
    }
}
