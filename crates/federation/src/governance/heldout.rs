//! Keeps an offer from turning a federation's held-out text into trained text.

use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_data::{Corpus, Manifest, Overlap, ScoredTokens, SeenText};
use neuroshard_run::job::{Error, TrainedText, has_stories, node_history};

use super::agenda::LedgerView;

/// Fails if the dataset in `offered` trains on a twentieth of what the federation scores of one of
/// its corpora. Their passages are fixed, so that all losses of a run can be compared.
pub(super) fn check_keeps_heldout(view: &LedgerView<'_>, offered: &Path) -> Result<(), Error> {
    let data = &view.genesis.data;
    let train = &view.genesis.train;
    let history = node_history(view.dir.path());
    let own = Manifest::load(offered)?.dataset_hash();
    let mut trained = TrainedText::new(None);
    trained.add_dataset(offered);
    for bundle in history.bundles()?.into_iter().filter(|_| data.has_passages()) {
        // Other bundles hold the initial model.
        let Ok(corpus) = Corpus::open(&history.bundle_dir(bundle)) else { continue };
        let hash = corpus.manifest().dataset_hash();
        let before = data.seen_text(hash).unwrap_or(SeenText::NOTHING);
        if hash == own || has_stories(&corpus) || !matches!(before.overlap, Overlap::Passages(_)) {
            continue;
        }
        let scored = ScoredTokens::from_heldout(&corpus, train.seq_len, train.eval_sequences)?;
        let is_spoiled = |found: SeenText| {
            let after = found.with(&before).overlap;
            let more = after.tokens().saturating_sub(before.overlap.tokens());
            after == Overlap::Most
                || 20 * more > scored.targets().saturating_sub(before.overlap.tokens())
        };
        if trained.search(&[&scored]).into_iter().any(is_spoiled) {
            let problem = "this text has passages that the federation holds out of another corpus, \
                           so its held-out loss would be one on trained text";
            return Err(Diagnostic::new(problem).with_remedy("offer only what is new").into());
        }
    }
    Ok(())
}
