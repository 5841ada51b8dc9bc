//! The validation sets of a run: datasets and tasks that it evaluates on, but does not train on.

use std::sync::Arc;

use neuroshard_base::crypto::Hash;

use super::labels::{Labels, plain_label};
use crate::{ChoiceTask, Config, Corpus, DataError, Dataset, Overlap};

/// An element of `data.validation`.
#[derive(Clone, Debug)]
pub struct ValidationSet {
    /// Its [label](Corpus::label), which no other set and no corpus of the mixture has.
    pub name: String,
    pub text: ValidationText,
    /// Whether the model is trained on too much of it.
    pub is_trained_text: bool,
}

/// What a validation set holds.
#[derive(Clone, Debug)]
pub enum ValidationText {
    /// Its held-out sequences are those to evaluate on.
    Dataset(Arc<Dataset>),
    /// The items, and their tokens as [`EncodedTask::pack`](crate::EncodedTask::pack) gives them.
    Task(Box<ChoiceTask>, Vec<Vec<u32>>),
}

impl ValidationSet {
    /// The identity of its contents.
    pub fn hash(&self) -> Hash {
        match &self.text {
            ValidationText::Dataset(dataset) => dataset.hash(),
            ValidationText::Task(task, _) => task.id(),
        }
    }
}

/// Opens the validation sets of a run on `training`, for sequences of `seq_len` predictions.
pub fn open_validation_sets(
    config: &Config,
    training: &Dataset,
    seq_len: usize,
) -> Result<Vec<ValidationSet>, DataError> {
    let mut sets = Vec::new();
    let mut labels = Labels::default();
    for source in training.sources() {
        labels.take(&source.name);
    }
    for dir in &config.validation {
        if let Some(task) = ChoiceTask::open_in(&config.storage, dir)? {
            let sequences = task.encode(training.tokenizer(), seq_len)?.pack(seq_len);
            let name = labels.take_for_evaluation(&plain_label(&task.name));
            let seen = config.seen_text(task.id());
            let is_trained_text = seen.is_some_and(|seen| seen.overlap == Overlap::Most);
            let text = ValidationText::Task(Box::new(task), sequences);
            sets.push(ValidationSet { name, text, is_trained_text });
            continue;
        }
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
        let mut seen = config.seen_text(hash);
        // The user has asked for this loss, so it is labeled instead of withheld.
        if let Some(seen) = seen.as_mut().filter(|seen| seen.overlap == Overlap::Files) {
            seen.overlap = Overlap::Most;
        }
        let corpus = if is_trained_on { corpus } else { corpus.into_validation_set() };
        let dataset = Dataset::from(corpus.with_seen(seen));
        if dataset.num_heldout(seq_len)? == 0 {
            return invalid(format!(
                "it has no held-out sequence of {seq_len} tokens; add text, or remove it from \
                 data.validation"
            ));
        }
        let name = labels.take_for_evaluation(&dataset.corpus().label());
        let is_trained_text = dataset.corpus().is_trained_text();
        let text = ValidationText::Dataset(Arc::new(dataset));
        sets.push(ValidationSet { name, text, is_trained_text });
    }
    Ok(sets)
}
