//! The score of a model on text files, a dataset, the run's held-out data, or a task.

use std::path::PathBuf;

use neuroshard_base::metrics::{SourceEvalRecord, TextScore};
use neuroshard_data as data;
use neuroshard_data::{DataError, Dataset, EvalData, MaxBadRecords, NamedSplit, Overlap, TaskForm};
use neuroshard_train::{Evaluation, TextEvaluation};

use super::eval_text::EvalText;
use super::scorer::Scorer;
use super::{ItemScores, Model, ModelError, TextKind};
use crate::job::TrainedText;

/// What [`Model::evaluate`] scores. Without `data`, `split` and `seq_len`, it is the held-out
/// sequences that the run evaluated, so the result is the loss that the run reported.
#[derive(Clone, Debug, Default)]
pub struct EvalOptions {
    /// A prepared dataset, a file or directory that `neuroshard prepare` could read, or one with a
    /// multiple-choice task. Default: the run's dataset.
    pub data: Option<PathBuf>,
    /// The part to score. A dataset without validation files has its held-out text as that split.
    /// Default: all of `data`; of a task, the split that papers score.
    pub split: Option<NamedSplit>,
    /// The maximum number of sequences or items, from the start; in a mixture, per dataset.
    /// Default: all, or the run's `train.eval_sequences` if its own evaluation is repeated.
    pub sequences: Option<u64>,
    /// Tokens per sequence. Default: the model's context, and for plain text at most 2,048; for
    /// `data` with chats, enough for them; as in training if the run's evaluation is repeated.
    pub seq_len: Option<usize>,
    /// The JSON field or table column of the text. Default: `text`.
    pub field: Option<String>,
    /// The maximum number of unreadable records to skip. A task may have none.
    pub max_bad_records: MaxBadRecords,
    /// The form of a task. Default: the one that its columns suggest.
    pub task: Option<TaskForm>,
    /// The solved examples before each item of a task.
    pub shots: usize,
}

/// What all models that are compared have in common.
#[derive(Clone, Copy)]
pub(crate) struct Scoring<'a> {
    /// The default length follows from it alone.
    pub context: usize,
    pub options: &'a EvalOptions,
    pub trained: &'a TrainedText,
}

/// The result of [`Model::evaluate`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EvalReport {
    /// The loss, and how many tokens and sequences it covers. That of a task is NaN, except
    /// that LAMBADA has one for each last word.
    pub evaluation: Evaluation,
    /// The same for each dataset of a mixture, whose loss is their weighted mean.
    pub sources: Vec<SourceEvalRecord>,
    /// The score of all of it, and then of each of those, in the form that can be compared.
    pub scores: Vec<TextScore>,
    /// Each item, if it is a multiple-choice task.
    pub items: Vec<ItemScores>,
    /// Whether the score is an estimate, because later sequences or items were left out.
    pub is_estimate: bool,
    /// What was scored, for each dataset.
    pub scored: Vec<String>,
    /// What was left out of the evaluation.
    pub left_out: Vec<String>,
    /// The maximum number of tokens per sequence.
    pub seq_len: usize,
    /// Bytes of the text that was scored.
    pub text_bytes: u64,
    /// The loss in bits per byte of text, which does not depend on the tokenizer. `None` for a
    /// mixture and for a task.
    pub bits_per_byte: Option<f64>,
    /// Whether the model is trained on so much of the text that this is no held-out score.
    pub is_trained_text: bool,
}

/// Receives the evaluation of a dataset so far, and the number of sequences that it will have.
pub type EvalObserver<'a> = &'a mut dyn FnMut(&Evaluation, u64);

impl Model {
    /// Measures the loss as `neuroshard eval` does: each token is predicted once, in sequences
    /// that do not overlap. Passages that the model has been trained on are left out. For a
    /// multiple-choice task, it measures the accuracy.
    ///
    /// # Errors
    /// If the data is missing, unreadable or empty, has changed since training or has another
    /// tokenizer, or if the weights cannot be loaded.
    pub fn evaluate(&self, options: &EvalOptions) -> Result<EvalReport, ModelError> {
        self.evaluate_with(options, &mut |_, _| {})
    }

    /// Like [`Model::evaluate`], and calls `observer` after every sequence.
    ///
    /// # Errors
    /// As [`Model::evaluate`].
    pub fn evaluate_with(
        &self,
        options: &EvalOptions,
        observer: EvalObserver<'_>,
    ) -> Result<EvalReport, ModelError> {
        let text = match &options.data {
            Some(path) => EvalText::from_path(path, options)?,
            None => EvalText::from_run(self)?,
        };
        self.warn_of_its_scores();
        let trained = &Self::trained_text([self])?;
        let scoring = Scoring { context: self.context_length()?, options, trained };
        self.evaluate_text(&text, scoring, observer)
    }

    pub(crate) fn warn_of_its_scores(&self) {
        if self.planned("numerics.profile").is_some_and(|profile| profile.contains("bf16")) {
            tracing::warn!(
                "the run computed its losses in bf16, and this computes in grid, so their last \
                 digits may differ"
            );
        }
        if self.config.privacy.is_on() {
            tracing::warn!(
                "the model is private, but its loss is not: it reveals information about the \
                 evaluated text"
            );
        }
    }

    /// Scores `text` in place of `options.data`.
    pub(crate) fn evaluate_text(
        &self,
        text: &EvalText,
        scoring: Scoring<'_>,
        observer: EvalObserver<'_>,
    ) -> Result<EvalReport, ModelError> {
        let Scoring { context, options, trained } = scoring;
        let seq_len = options.seq_len.unwrap_or(context.min(MAX_DEFAULT_SEQ_LEN));
        if !(1..=1 << 24).contains(&seq_len) {
            let key = "seq_len";
            let value = seq_len as u64;
            return Err(DataError::OutOfRange { key, value, bounds: "1 to 16777216" }.into());
        }
        self.check_text_settings(TextKind::DocumentsOrChats)?;
        let mut scorer = Scorer::new(self, scoring, seq_len, observer);
        match text {
            EvalText::Own(run) => scorer.score_run(run, context),
            EvalText::Prepared(dir) => {
                let config = data::Config { dir: Some(dir.clone()), ..data::Config::default() };
                scorer.score_dataset(&Dataset::open(&config)?, dir, options.split, false)
            }
            EvalText::Files { paths, split, name, is_estimate } => {
                let columns = options.field.as_deref().map(data::Columns::from_field);
                let mut data = EvalData::from_files(
                    paths,
                    *split,
                    self.tokenizer()?,
                    self.chat_template()?,
                    columns.as_ref(),
                    options.max_bad_records,
                )?;
                data.description = name.clone().unwrap_or(data.description);
                let report = scorer.score_files(data)?;
                Ok(EvalReport { is_estimate: *is_estimate || report.is_estimate, ..report })
            }
            EvalText::Task { task, left_out, is_estimate } => {
                let seq_len = options.seq_len.unwrap_or(context);
                let mut report = self.evaluate_task(task, seq_len, scorer.observer)?;
                report.left_out.splice(0..0, left_out.iter().cloned());
                for seen in trained.search(&[task]) {
                    report.is_trained_text = seen.overlap == Overlap::Most;
                    report.scores[0].is_unchecked = !seen.is_checked;
                }
                Ok(EvalReport { is_estimate: *is_estimate, ..report })
            }
        }
    }
}

impl EvalReport {
    pub(super) fn new(step: u64, found: &TextEvaluation) -> Self {
        let samples = Some(found.samples.clone());
        Self {
            evaluation: found.evaluation,
            scores: vec![TextScore { samples, ..(&found.record(step)).into() }],
            text_bytes: found.text_bytes,
            bits_per_byte: found.bits_per_byte.map(|bits| bits.value),
            ..Self::default()
        }
    }
}

/// Longer sequences change the loss little, and cost memory and time.
const MAX_DEFAULT_SEQ_LEN: usize = 2048;
