//! What the founder of a federation is told about its text.

use std::path::PathBuf;

use neuroshard_base::naming::named;
use neuroshard_data::{Corpus, Overlap};
use neuroshard_diloco::genesis::{Genesis, GenesisCorpus};
use neuroshard_run::job::{Error, TrainedText};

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

/// Fixes the held-out passages of the datasets `dirs`, for a federation that starts from `model`.
/// Without the text of that model, it turns evaluations off if the two have a file in common.
pub(super) fn fix_passages(
    genesis: &mut Genesis,
    dirs: &[PathBuf],
    model: Option<&InitialModel>,
) -> Result<(), Error> {
    let mut trained = TrainedText::new(None);
    dirs.iter().for_each(|dir| trained.add_dataset(dir));
    if let Some(model) = model {
        trained.add_model(&model.reading()?);
    }
    genesis.data.forget_passages();
    for dir in dirs {
        if trained.may_have_heldout(dir)? {
            genesis.train.eval_sequences = 0;
            tracing::warn!(
                "the federation measures no held-out loss: its model has already read some of the \
                 held-out text, or that cannot be ruled out; to measure the loss, add a validation \
                 file with new text"
            );
            return Ok(());
        }
    }
    let corpora = dirs.iter().map(|dir| Corpus::open(dir)).collect::<Result<Vec<_>, _>>()?;
    trained.note_seen(&mut genesis.data, &genesis.train, &Vec::from_iter(&corpora), &[]);
    for corpus in &corpora {
        let seen = genesis.data.seen_text(corpus.manifest().dataset_hash());
        if seen.is_some_and(|seen| seen.overlap == Overlap::Most) {
            tracing::warn!(
                "the federation measures no held-out loss on {}: its model is trained on most of \
                 that text; to measure the loss, add a validation file with new text",
                corpus.label()
            );
        }
    }
    Ok(())
}
