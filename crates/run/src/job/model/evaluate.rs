//! The score of a model on text files, a dataset, the run's held-out data, or a task.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::metrics::{SourceEvalRecord, TextScore};
use neuroshard_base::naming::named;
use neuroshard_data as data;
use neuroshard_data::{Batch, DataError, Dataset, EvalData, MaxBadRecords, NamedSplit};
use neuroshard_model::{MicroBatch, NeuroLlm};
use neuroshard_train::train::{Evaluation, LossTally, TextEvaluation};

use super::eval_text::{EvalText, RunData};
use super::{ItemScores, Model, ModelError, TextKind, check_tokenizer_of};

/// What [`Model::evaluate`] scores. Without `data`, `split` and `seq_len`, it is the held-out
/// sequences that the run evaluated, so the result is the loss that the run reported.
#[derive(Clone, Debug, Default)]
pub struct EvalOptions {
    /// A prepared dataset, a file or directory that `neuroshard prepare` could read, or one with a
    /// multiple-choice task in the layout of HellaSwag, ARC or PIQA. Default: the run's dataset.
    pub data: Option<PathBuf>,
    /// The part to score. A dataset without validation files has its held-out text as that split.
    /// Default: all of `data`; of a task, its validation split, or else its test split.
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
}

/// The result of [`Model::evaluate`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EvalReport {
    /// The loss, and how many tokens and sequences it covers. That of a task is NaN.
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
}

/// Receives the evaluation of a dataset so far, and the number of sequences that it will have.
pub type EvalObserver<'a> = &'a mut dyn FnMut(&Evaluation, u64);

impl Model {
    /// Measures the loss as `neuroshard eval` does: each token is predicted once, in sequences
    /// that do not overlap. Of the data, it keeps only 16 bytes per sequence in memory. For a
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
        self.evaluate_text(&text, self.context_length()?, options, observer)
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

    /// Scores `text` in place of `options.data`. The default length follows from `context` alone,
    /// which models that are compared have in common.
    pub(crate) fn evaluate_text(
        &self,
        text: &EvalText,
        context: usize,
        options: &EvalOptions,
        observer: EvalObserver<'_>,
    ) -> Result<EvalReport, ModelError> {
        let seq_len = options.seq_len.unwrap_or(context.min(MAX_DEFAULT_SEQ_LEN));
        if !(1..=1 << 24).contains(&seq_len) {
            let key = "seq_len";
            let value = seq_len as u64;
            return Err(DataError::OutOfRange { key, value, bounds: "1 to 16777216" }.into());
        }
        self.check_text_settings(TextKind::DocumentsOrChats)?;
        let limit = options.sequences.unwrap_or(u64::MAX);
        let chat_room = Some(context.max(MIN_ROOM_FOR_CHATS));
        let mut scorer =
            Scorer { model: self, weights: None, options, seq_len, chat_room, limit, observer };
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
                let report = scorer.score(&data)?.1;
                Ok(EvalReport { is_estimate: *is_estimate || report.is_estimate, ..report })
            }
            EvalText::Task { task, left_out, is_estimate } => {
                let seq_len = options.seq_len.unwrap_or(context);
                let report = self.evaluate_task(task, seq_len, scorer.observer)?;
                let left_out = [&left_out[..], &report.left_out].concat();
                Ok(EvalReport { left_out, is_estimate: *is_estimate, ..report })
            }
        }
    }

    /// Warns if `dataset` in `dir` is that of its run.
    fn warn_if_trained_on(&self, dataset: &Dataset, dir: &Path) {
        let is_own = |own: &Path| own.canonicalize().ok() == dir.canonicalize().ok();
        if self.planned("data").is_some_and(|hash| *hash == dataset.hash().to_string())
            || self.config.data.dirs().any(is_own)
        {
            tracing::warn!(
                "this includes the training text; {} scores only held-out text",
                named("split").with("validation")
            );
        }
    }
}

impl EvalReport {
    fn new(step: u64, found: &TextEvaluation) -> Self {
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

/// What is scored of a dataset.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScoredPart {
    /// The held-out sequences, cut as during training.
    AsInRun,
    /// Every token of a split, or of all splits.
    Split(Option<NamedSplit>),
}

impl ScoredPart {
    fn select(self, dataset: &Dataset) -> EvalData<'_> {
        match self {
            Self::AsInRun => EvalData::from_heldout_sequences(dataset),
            Self::Split(split) => EvalData::from_dataset(dataset, split),
        }
    }
}

/// Scores sequences one at a time: larger batches are hardly faster and need more memory.
struct Scorer<'a, 'o> {
    model: &'a Model,
    /// Loaded for the first sequence, after the data has been checked.
    weights: Option<NeuroLlm>,
    options: &'a EvalOptions,
    seq_len: usize,
    /// If chats decide the length, the most that it may be.
    chat_room: Option<usize>,
    /// The most sequences to score of each dataset.
    limit: u64,
    observer: EvalObserver<'o>,
}

impl Scorer<'_, '_> {
    fn score_run(&mut self, run: &RunData, context: usize) -> Result<EvalReport, ModelError> {
        let EvalOptions { split, seq_len, sequences, .. } = *self.options;
        let own_len = run.seq_len.min(context);
        let repeats_run =
            split.is_none() && seq_len.is_none() && run.dataset.num_heldout(own_len)? > 0;
        // Its chats were packed for its own length.
        let has_chats = run.dataset.corpora().any(|corpus| corpus.manifest().is_masked());
        if seq_len.is_none() && (repeats_run || has_chats) {
            self.seq_len = if has_chats { run.seq_len } else { own_len };
        }
        if repeats_run && run.sequences > 0 {
            self.limit = sequences.unwrap_or(run.sequences);
        }
        self.chat_room = None;
        let split = split.or(Some(NamedSplit::Validation));
        self.score_dataset(&run.dataset, &run.dir, split, repeats_run)
    }

    fn score_dataset(
        &mut self,
        dataset: &Dataset,
        dir: &Path,
        split: Option<NamedSplit>,
        repeats_run: bool,
    ) -> Result<EvalReport, ModelError> {
        check_tokenizer_of(self.model.weights(), dataset, dir)?;
        if split.is_none() {
            self.model.warn_if_trained_on(dataset, dir);
        }
        // The start of held-out text is no fair sample of it, unlike that of shuffled chats.
        let is_sample = split == Some(NamedSplit::Validation)
            && dataset.corpora().all(|it| it.manifest().split.block_tokens == 0)
            && dataset.num_heldout(self.seq_len)? > self.limit;
        let part =
            if repeats_run || is_sample { ScoredPart::AsInRun } else { ScoredPart::Split(split) };
        if !dataset.sources().is_empty() {
            return self.score_mixture(dataset, part);
        }
        Ok(self.score(&self.select(part, dataset))?.1)
    }

    fn select<'d>(&self, part: ScoredPart, dataset: &'d Dataset) -> EvalData<'d> {
        let mut data = part.select(dataset);
        if let Some(name) = self.corpus_name(dataset) {
            data.description = data.description.replace(&dataset.corpus().name(), &name);
        }
        data
    }

    /// The name of one of a federation's corpora, whose directory is named by a hash.
    fn corpus_name(&self, dataset: &Dataset) -> Option<String> {
        let is_own = self.model.config.data.dirs().any(|dir| dir == dataset.corpus().dir());
        is_own.then(|| self.model.store.corpus_name(dataset.corpus())).flatten()
    }

    fn score(&mut self, data: &EvalData<'_>) -> Result<(TextEvaluation, EvalReport), ModelError> {
        let model = self.model;
        let limit = self.limit;
        let mut scored = data.description.clone();
        let mut left_out = data.left_out.clone();
        let seq_len = self.seq_len(data, &mut left_out)?;
        // A first pass finds faults in the data before hours are spent on it.
        let (count, bad) = data.read(seq_len, limit, |sequence| {
            model.check_tokens(&Vec::from_iter(sequence.iter().copied().map(data::token_id)))
        })?;
        let stop_tokens =
            if data.has_chats { model.stop_tokens().unwrap_or_default() } else { vec![] };
        let mut tally = LossTally::new(stop_tokens);
        data.read(seq_len, limit, |sequence| {
            let weights = self.weights.take().map_or_else(|| model.load(seq_len), Ok)?;
            let mut batch = Batch::default();
            batch.push(sequence);
            let input = MicroBatch { tokens: &batch.inputs, targets: &batch.targets };
            let losses =
                self.weights.insert(weights).token_losses(model.kernels.as_ref(), input)?;
            let so_far = tally.add(&batch, &losses, data.text_bytes(&sequence[1..]));
            (self.observer)(so_far, count.min(limit));
            Ok::<_, ModelError>(())
        })?;
        left_out.extend(bad.to_string().lines().map(str::to_owned));
        if count > limit {
            scored =
                format!("the first {limit} sequences of {}", scored.trim_start_matches("all of "));
            let remedy = match self.options.sequences {
                Some(_) => format!("raise {} to score them", named("sequences")),
                None => {
                    format!("as during training; {} scores them", named("split").with("validation"))
                }
            };
            left_out.insert(0, format!("all later sequences; {remedy}"));
        }
        let Some(found) = tally.finish() else {
            let notes: String = left_out.iter().map(|it| format!("\n  left out: {it}")).collect();
            return Err(Diagnostic::new(format!("nothing to score in {scored}"))
                .with_remedy(format!("choose other data or another {}{notes}", named("split")))
                .into());
        };
        let report = EvalReport::new(model.step(), &found);
        let is_estimate = count > limit;
        Ok((found, EvalReport { is_estimate, scored: vec![scored], left_out, seq_len, ..report }))
    }

    /// The length of the sequences to score. Notes in `left_out` if chats must be cut to it.
    fn seq_len(
        &self,
        data: &EvalData<'_>,
        left_out: &mut Vec<String>,
    ) -> Result<usize, ModelError> {
        let Some(room) = self.chat_room.filter(|_| data.has_chats) else { return Ok(self.seq_len) };
        let mut longest = 1;
        data.read(usize::MAX, self.limit, |chat| {
            longest = longest.max(chat.len() - 1);
            Ok::<_, DataError>(())
        })?;
        let seq_len = self.options.seq_len.unwrap_or(longest.min(room));
        let cut =
            format!("the context of chats beyond {}: they are cut", named("seq_len").with(seq_len));
        left_out.extend((longest > seq_len).then_some(cut));
        Ok(seq_len)
    }

    fn score_mixture(
        &mut self,
        mixture: &Dataset,
        part: ScoredPart,
    ) -> Result<EvalReport, ModelError> {
        let step = self.model.step();
        let mut all = EvalReport { seq_len: self.seq_len, ..EvalReport::default() };
        let mut parts = Vec::new();
        for source in mixture.sources() {
            let name = &self.corpus_name(&source.dataset).unwrap_or_else(|| source.name.clone());
            if part == ScoredPart::AsInRun && source.dataset.num_heldout(self.seq_len)? == 0 {
                all.left_out.push(format!("{name}: it has no complete held-out sequence"));
                continue;
            }
            let (found, own) = self.score(&self.select(part, &source.dataset))?;
            all.is_estimate |= own.is_estimate;
            all.scored.extend(own.scored);
            all.left_out.extend(own.left_out.iter().map(|what| format!("{name}: {what}")));
            all.sources.push(found.source_record(step, name));
            let with_name = |score| TextScore { text: Some(name.clone()), ..score };
            all.scores.extend(own.scores.into_iter().map(with_name));
            parts.push((f64::from(source.weight), found));
        }
        let found = TextEvaluation::from_mixture(parts.iter().map(|(weight, it)| (*weight, it)));
        let found = found.ok_or_else(|| Diagnostic::new("nothing to score in the mixture"))?;
        let EvalReport { evaluation, scores, text_bytes, .. } = EvalReport::new(step, &found);
        all.scores.splice(0..0, scores);
        Ok(EvalReport { evaluation, text_bytes, ..all })
    }
}

/// Longer sequences change the loss little, and cost memory and time.
const MAX_DEFAULT_SEQ_LEN: usize = 2048;
/// Chats of this length are scored whole, as `prepare` would keep them.
const MIN_ROOM_FOR_CHATS: usize = 2048;
