//! The budget of a federation that is fitted to its text.

use neuroshard_data::Manifest;
use neuroshard_diloco::genesis::{ENOUGH_ROUNDS, Genesis, SHORTEST_ROUND};

use crate::config::Layer;
use crate::config::defaults::{FINE_TUNING_EPOCHS, MAX_EPOCHS};

/// Any of these says how long a federation trains.
pub(super) const LENGTH_KEYS: [&str; 3] = ["train.steps", "train.tokens", "federation.tokens"];

/// The budget for `text`, with a batch that leaves enough rounds. As in a run, a model that
/// `is_trained` reads the text twice, and a new one at most a few times. Empty if the `usual`
/// settings will do.
pub(super) fn fit(usual: &Genesis, text: &Manifest, is_trained: bool) -> Layer {
    let mut settings = Layer::new("the defaults");
    let epoch = text.without_padding(text.training_tokens()).max(1);
    let usual_tokens = usual.total_batches().saturating_mul(usual.tokens_per_batch());
    // Chats have their two epochs already, unless whole rounds of the usual batch are far more.
    let may_stay = !is_trained || text.is_masked();
    if may_stay && usual_tokens <= MAX_EPOCHS.saturating_mul(epoch) {
        return settings;
    }
    let tokens = epoch.saturating_mul(if is_trained { FINE_TUNING_EPOCHS } else { MAX_EPOCHS });
    let steps = ENOUGH_ROUNDS * usual.outer.inner_steps;
    let affordable = tokens / steps / usual.total_shares().max(1) / usual.train.seq_len as u64;
    let sequences = 1 << affordable.max(MIN_BATCH_SEQUENCES).ilog2();
    settings.insert("train.tokens", tokens as f64);
    // A longer run than usual gets the batch that suits its budget. So does a new model, which may
    // take half of the usual one, unless that would leave it too few steps.
    let batches = FEWEST_STEPS * usual.total_shares().max(4);
    let has_enough_steps = !is_trained && tokens / batches >= usual.tokens_per_batch() / 2;
    if tokens < usual_tokens && !has_enough_steps || text.is_masked() {
        settings.insert("train.batch_sequences", usual.train.batch_sequences.min(sequences));
    }
    settings
}

/// The tokens with which all members together read `text` so many times.
pub(super) fn tokens_for_epochs(text: &Manifest, epochs: f64) -> f64 {
    // The sequence length is not settled yet, so this counts whole blocks.
    let epoch = text.without_padding(text.epoch_tokens());
    (epochs * epoch as f64).max(1.0).round_ties_even()
}

const MIN_BATCH_SEQUENCES: u64 = 2;
/// For each of at least four members. A new model learns more from so few short rounds than from a
/// batch that is too small for Muon (docs/internals/default-hyperparameters.md).
const FEWEST_STEPS: u64 = 20 * SHORTEST_ROUND;
