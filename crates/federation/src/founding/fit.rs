//! What the founder of a federation is told about its text.

use neuroshard_base::naming::named;
use neuroshard_data::Manifest;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_run::job::{Error, have_read_heldout};
use neuroshard_train::train::provenance::TrainingTexts;

use crate::agreed::InitialModel;

/// A budget may ignore the size of its text, and one round may be too long for a few chats, or for
/// the epochs that the founder has `asked` for.
pub(super) fn warn_of_epochs(genesis: &Genesis, dataset_tokens: u64, asked: Option<f64>) {
    let tokens = genesis.total_batches() as f64 * genesis.tokens_per_batch() as f64;
    let epochs = tokens / dataset_tokens as f64;
    if let Some(asked) = asked.filter(|asked| epochs > 1.2 * asked) {
        tracing::warn!(
            "{} {asked}: a federation trains whole rounds, which makes {epochs:.1} epochs; \
             lower train.batch_sequences or outer.inner_steps",
            named("epochs")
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
    let manifest = Manifest::load(dir)?;
    let mut texts = TrainingTexts::from_attachments(&model.files()?)?;
    texts.restore_from(dir, &manifest);
    if have_read_heldout(&texts, dir, &manifest)? {
        genesis.train.eval_sequences = 0;
        tracing::warn!(
            "the federation measures no held-out loss: its model has already read some of the \
             held-out text, or that cannot be ruled out; to measure the loss, add a validation \
             file with new text"
        );
    }
    Ok(())
}
