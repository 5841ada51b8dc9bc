//! The defaults of a federation that follow from its text.

use std::path::Path;

use neuroshard_data::Manifest;
use neuroshard_diloco::genesis::{ENOUGH_ROUNDS, Genesis};
use neuroshard_train::train::provenance::TrainingTexts;

use crate::config::{MAX_EPOCHS, shape_settings};
use crate::job::federation::agreed::InitialModel;
use crate::job::seen_text::have_read_heldout;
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
    let tokens = MAX_EPOCHS.saturating_mul(text.without_padding(text.training_tokens()));
    if tokens >= usual.total_batches().saturating_mul(usual.tokens_per_batch()) {
        return Vec::new();
    }
    let steps = ENOUGH_ROUNDS * usual.outer.inner_steps;
    let affordable = tokens / steps / usual.total_shares().max(1) / usual.train.seq_len as u64;
    let sequences = 1 << affordable.max(MIN_BATCH_SEQUENCES).ilog2();
    let sequences = usual.train.batch_sequences.min(sequences);
    vec![format!("train.tokens={tokens}"), format!("train.batch_sequences={sequences}")]
}

/// The setting with which all members together read `text` so many times.
pub(super) fn epochs_setting(text: &Manifest, epochs: f64) -> String {
    // The sequence length may not be settled yet, so this counts whole blocks.
    let epoch = text.without_padding(text.epoch_tokens());
    format!("train.tokens={:.0}", (epochs * epoch as f64).max(1.0))
}

/// A budget may ignore the size of its text, and one round may be too long for a few chats, or for
/// the epochs that the founder has `asked` for.
pub(super) fn warn_of_epochs(genesis: &Genesis, dataset_tokens: u64, asked: Option<f64>) {
    let tokens = genesis.total_batches() as f64 * genesis.tokens_per_batch() as f64;
    let epochs = tokens / dataset_tokens as f64;
    if let Some(asked) = asked.filter(|asked| epochs > 1.2 * asked) {
        tracing::warn!(
            "--epochs {asked}: a federation trains whole rounds, which makes {epochs:.1} epochs; \
             lower train.batch_sequences or outer.inner_steps"
        );
    } else if epochs > 10.0 {
        tracing::warn!(
            "this is {epochs:.0} epochs of the dataset, so the model will memorize it; unless \
             members bring more, lower train.steps, train.batch_sequences or outer.inner_steps"
        );
    }
}

/// Turns evaluations off if the `model` may have been trained on what the dataset holds out.
pub(super) fn skip_seen_text(
    genesis: &mut Genesis,
    model: Option<&InitialModel>,
) -> Result<(), Error> {
    let Some((model, dir)) = model.zip(genesis.data.dir.as_deref()) else { return Ok(()) };
    let texts = TrainingTexts::from_attachments(&model.files()?)?;
    if have_read_heldout(&texts, dir, &Manifest::load(dir)?)? {
        genesis.train.eval_sequences = 0;
        tracing::warn!(
            "the federation measures no held-out loss: its model has already read some of these \
             files, and held out other parts of them; to measure the loss, add a validation file \
             with new text"
        );
    }
    Ok(())
}

const MIN_BATCH_SEQUENCES: u64 = 2;
