//! What the founder of a federation is told about its text.

use std::path::PathBuf;

use neuroshard_base::naming::named;
use neuroshard_data::Manifest;
use neuroshard_diloco::genesis::{Genesis, GenesisCorpus};
use neuroshard_run::job::{Error, have_read_heldout};
use neuroshard_train::train::provenance::TrainingTexts;

use crate::agreed::InitialModel;

/// A budget may ignore the size of its text, and one round may be too long for a few chats, or for
/// the epochs that the founder has `asked` for.
pub(super) fn warn_of_epochs(genesis: &Genesis, asked: Option<f64>) {
    let tokens = genesis.total_batches() as f64 * genesis.tokens_per_batch() as f64;
    let total: f64 = genesis.corpora.iter().map(|corpus| corpus.weight.get()).sum();
    let epochs_of = |it: &GenesisCorpus| tokens * it.weight.get() / total / it.tokens as f64;
    let scarcest = genesis.corpora.iter().max_by(|a, b| epochs_of(a).total_cmp(&epochs_of(b)));
    let Some(corpus) = scarcest else { return };
    let epochs = epochs_of(corpus);
    let text = if genesis.corpora.len() > 1 { &corpus.name } else { "the dataset" };
    if let Some(asked) = asked.filter(|asked| epochs > 1.2 * asked) {
        tracing::warn!(
            "{} {asked}: a federation trains whole rounds, which makes {epochs:.1} epochs; \
             lower train.batch_sequences or outer.inner_steps",
            named("epochs")
        );
    } else if epochs > 10.0 {
        tracing::warn!(
            "this is {epochs:.0} epochs of {text}, so the model will memorize it; unless members \
             bring more, lower train.steps, train.batch_sequences or outer.inner_steps"
        );
    }
}

/// Turns evaluations off if the `model` may have been trained on what one of `dirs` holds out.
pub(super) fn skip_seen_text(
    genesis: &mut Genesis,
    dirs: &[PathBuf],
    model: Option<&InitialModel>,
) -> Result<(), Error> {
    let Some(model) = model else { return Ok(()) };
    let mut texts = TrainingTexts::from_attachments(&model.files()?)?;
    let mut has_read = false;
    for dir in dirs {
        let manifest = Manifest::load(dir)?;
        texts.restore_from(dir, &manifest);
        has_read |= have_read_heldout(&texts, dir, &manifest)?;
    }
    if has_read {
        genesis.train.eval_sequences = 0;
        tracing::warn!(
            "the federation measures no held-out loss: its model has already read some of the \
             held-out text, or that cannot be ruled out; to measure the loss, add a validation \
             file with new text"
        );
    }
    Ok(())
}
