//! The validation sets of a run: datasets that it evaluates on, but does not train on.

use std::sync::Arc;

use crate::{Config, Corpus, DataError, Dataset};

/// An element of `data.validation`.
#[derive(Clone, Debug)]
pub struct ValidationSet {
    /// Its number and the name of its directory, such as `validation-0-wiki`.
    pub name: String,
    /// Its held-out sequences are those to evaluate on.
    pub dataset: Arc<Dataset>,
}

/// Opens the validation sets of a run on `training`, for sequences of `seq_len` predictions.
pub fn open_validation_sets(
    config: &Config,
    training: &Dataset,
    seq_len: usize,
) -> Result<Vec<ValidationSet>, DataError> {
    let mut sets = Vec::new();
    for (index, dir) in config.validation.iter().enumerate() {
        let invalid = |reason: String| Err(DataError::Input { path: dir.clone(), reason });
        let mut corpus = Corpus::open_in(&config.storage, dir)?;
        if let Err(DataError::Input { reason, .. }) = corpus.share_tokenizer_of(training.corpus()) {
            return invalid(format!("{reason}, or remove it from data.validation"));
        }
        if let Some(problem) = corpus.manifest().cut_chats(seq_len) {
            return invalid(problem);
        }
        Corpus::expect_one_template(training.corpora().chain([&corpus]))?;
        let hash = corpus.manifest().dataset_hash();
        let is_trained_on = training.corpora().any(|it| it.manifest().dataset_hash() == hash);
        let dataset =
            Dataset::from(if is_trained_on { corpus } else { corpus.into_validation_set() });
        if dataset.num_heldout(seq_len)? == 0 {
            return invalid(format!(
                "it has no held-out sequence of {seq_len} tokens; add text, or remove it from \
                 data.validation"
            ));
        }
        let own = dir.file_name().unwrap_or_default().to_string_lossy();
        let name = format!("validation-{index}-{own:.24}");
        sets.push(ValidationSet { name, dataset: Arc::new(dataset) });
    }
    Ok(sets)
}
