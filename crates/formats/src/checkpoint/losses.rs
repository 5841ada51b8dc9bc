//! Finds the checkpoint with the lowest held-out loss, which a run never deletes.

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::metrics;
use neuroshard_base::metrics::RunDir;

use super::{Error, list_steps};

/// The checkpoints of a run and its evaluations. Only a checkpoint whose own step was evaluated can
/// be the best.
#[derive(Debug, Default)]
pub struct CheckpointLosses {
    saved: BTreeSet<u64>,
    losses: BTreeMap<u64, f64>,
}

impl CheckpointLosses {
    /// Reads them from the run's directory.
    ///
    /// # Errors
    /// If the checkpoints cannot be listed.
    pub fn read(dir: &RunDir) -> Result<Self, Error> {
        let saved = BTreeSet::from_iter(list_steps(&dir.checkpoints())?);
        Ok(Self { saved, losses: metrics::heldout_losses(&dir.metrics()) })
    }

    /// The step and the loss of the best checkpoint. Of equal ones, it is the newest.
    pub fn best(&self) -> Option<(u64, f64)> {
        self.best_of(self.saved.iter().copied())
    }

    /// The step of the best checkpoint, once there is one of `step`.
    pub fn best_with(&self, step: u64) -> Option<u64> {
        self.best_of(self.saved.iter().copied().chain([step])).map(|(step, _)| step)
    }

    pub fn is_evaluated(&self, step: u64) -> bool {
        self.losses.contains_key(&step)
    }

    pub fn add_evaluation(&mut self, step: u64, loss: f64) {
        self.losses.insert(step, loss);
    }

    pub fn add_checkpoint(&mut self, step: u64) {
        // The others can never be the best again.
        self.saved = BTreeSet::from_iter(self.best_with(step).into_iter().chain([step]));
    }

    fn best_of(&self, steps: impl DoubleEndedIterator<Item = u64>) -> Option<(u64, f64)> {
        let evaluated = steps.rev().filter_map(|step| Some((step, *self.losses.get(&step)?)));
        evaluated.filter(|(_, loss)| loss.is_finite()).min_by(|a, b| a.1.total_cmp(&b.1))
    }
}
