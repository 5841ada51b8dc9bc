//! The defaults of a federation that trains a new model on a given text.

use std::path::Path;

use neuroshard_data::Manifest;
use neuroshard_diloco::genesis::Genesis;

use crate::config::{MAX_EPOCHS, shape_settings};
use crate::job::{Error, JobConfig, PreparationLevel};

/// The settings for the size that `neuroshard train` would choose for `dataset` on this machine.
pub(super) fn size_settings(dataset: &Path) -> Result<Vec<String>, Error> {
    // Resolving writes nothing to the run's directory.
    let dir = Some(dataset.join("unused"));
    let run = JobConfig { dir, data: vec![dataset.to_owned()], ..JobConfig::default() };
    Ok(shape_settings(&run.find_inputs(PreparationLevel::Nothing)?.config.model.dims()?))
}

/// The settings that end a run after a few epochs of `text`, if the `usual` one would last longer.
/// Its batch shrinks to leave enough rounds. Settings that the founder has given take precedence.
pub(super) fn budget_settings(usual: &Genesis, text: &Manifest) -> Vec<String> {
    let tokens = MAX_EPOCHS.saturating_mul(text.training_tokens());
    if tokens >= usual.total_batches().saturating_mul(usual.tokens_per_batch()) {
        return Vec::new();
    }
    let steps = MIN_ROUNDS * usual.outer.inner_steps;
    let affordable = tokens / steps / usual.total_shares().max(1) / usual.train.seq_len as u64;
    let sequences = 1 << affordable.max(MIN_BATCH_SEQUENCES).ilog2();
    let sequences = usual.train.batch_sequences.min(sequences);
    vec![format!("train.tokens={tokens}"), format!("train.batch_sequences={sequences}")]
}

/// The outer momentum needs about this many rounds to pay off.
const MIN_ROUNDS: u64 = 100;
const MIN_BATCH_SEQUENCES: u64 = 2;
