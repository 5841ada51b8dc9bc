//! The loss of a model on text files, a dataset, or the run's held-out data.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::metrics::SourceEvalRecord;
use neuroshard_data as data;
use neuroshard_data::{Batch, DataError, Dataset, EvalData, MaxBadRecords, NamedSplit};
use neuroshard_train::model::{MicroBatch, NeuroLlm};
use neuroshard_train::train::Evaluation;

use super::{Model, ModelError, TextKind, check_tokenizer_of};

/// What [`Model::evaluate`] scores. Without `data`, `split` and `seq_len`, it is the held-out
/// sequences that the run evaluated, so the result is the loss that the run reported.
#[derive(Clone, Debug, Default)]
pub struct EvalOptions {
    /// A prepared dataset, or a file or directory that `neuroshard prepare` could read.
    /// Default: the run's dataset.
    pub data: Option<PathBuf>,
    /// The part to score. A dataset without validation files has its held-out text as that split.
    /// Default: all of `data`.
    pub split: Option<NamedSplit>,
    /// The maximum number of sequences, from the start; in a mixture, per dataset. Default: all,
    /// or the run's `train.eval_sequences` if its own evaluation is repeated.
    pub sequences: Option<u64>,
    /// Tokens per sequence. Default: as in training; for `data` with chats, enough for them.
    pub seq_len: Option<usize>,
    /// The JSON field or table column of the text. Default: `text`.
    pub field: Option<String>,
    /// The maximum number of unreadable records to skip.
    pub max_bad_records: MaxBadRecords,
}

/// The result of [`Model::evaluate`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EvalReport {
    /// The loss, and how many tokens and sequences it covers.
    pub evaluation: Evaluation,
    /// The same for each dataset of a mixture, whose loss is their weighted mean.
    pub sources: Vec<SourceEvalRecord>,
    /// Whether the loss is an estimate, because later sequences were left out.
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
    /// mixture.
    pub bits_per_byte: Option<f64>,
}

/// Receives the evaluation of a dataset so far, and the number of sequences that it will have.
pub type EvalObserver<'a> = &'a mut dyn FnMut(&Evaluation, u64);

impl Model {
    /// Measures the loss as `neuroshard eval` does: each token is predicted once, in sequences
    /// that do not overlap. Memory use does not grow with the data.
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
        let seq_len = options.seq_len.unwrap_or(self.config.train.seq_len);
        if !(1..=1 << 24).contains(&seq_len) {
            let key = "seq_len";
            let value = seq_len as u64;
            return Err(DataError::OutOfRange { key, value, bounds: "1 to 16777216" }.into());
        }
        self.check_text_settings(TextKind::DocumentsOrChats)?;
        let split = options.split.or(options.data.is_none().then_some(NamedSplit::Validation));
        let profile = self.planned("numerics.profile");
        if profile.is_some_and(|profile| profile.contains("bf16")) {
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
        let limit = options.sequences.unwrap_or(u64::MAX);
        let mut scorer = Scorer { model: self, weights: None, options, limit, observer };
        if let Some(path) = options.data.as_deref().filter(|path| !data::is_prepared(path)) {
            let tokenizer = self.tokenizer()?;
            let columns = options.field.as_deref().map(data::Columns::from_field);
            let columns = columns.as_ref();
            let template = self.chat_template()?;
            let max_bad = options.max_bad_records;
            return scorer
                .score(&EvalData::from_files(path, split, tokenizer, template, columns, max_bad)?);
        }
        let dataset = self.open_eval_dataset(options, split)?;
        let is_default = options.data.is_none() && options.split.is_none();
        let repeats_run =
            is_default && options.seq_len.is_none() && dataset.num_heldout(seq_len)? > 0;
        let run_limit = self.config.train.eval_sequences;
        if repeats_run && run_limit > 0 {
            scorer.limit = options.sequences.unwrap_or(run_limit);
        }
        // The start of held-out text is no fair sample of it, unlike that of shuffled chats.
        let is_sample = split == Some(NamedSplit::Validation)
            && dataset.corpora().all(|it| it.manifest().split.block_tokens == 0)
            && dataset.num_heldout(seq_len)? > scorer.limit;
        let part =
            if repeats_run || is_sample { ScoredPart::AsInRun } else { ScoredPart::Split(split) };
        if !dataset.sources().is_empty() {
            return scorer.score_mixture(&dataset, part);
        }
        scorer.score(&part.select(&dataset))
    }

    fn open_eval_dataset(
        &self,
        options: &EvalOptions,
        split: Option<NamedSplit>,
    ) -> Result<Dataset, ModelError> {
        let config = match &options.data {
            Some(dir) => data::Config { dir: Some(dir.clone()), ..data::Config::default() },
            None => self.config.data.clone(),
        };
        let Some(dir) = config.first_dir() else {
            self.check_has_tokenizer()?;
            return Err(ModelError::NoDataset(self.path().to_owned()));
        };
        let dataset = Dataset::open(&config)?;
        let trained_on = self.planned("data");
        let is_trained_on = trained_on.map(|hash| *hash == dataset.hash().to_string());
        if options.data.is_none() && is_trained_on == Some(false) {
            return Err(Diagnostic::new(format!(
                "{}: not the dataset of this run; it was prepared again or replaced",
                dir.display()
            ))
            .with_remedy(format!(
                "to evaluate on it anyway, name {} after the model",
                neuroshard_base::shell::quote(dir)
            ))
            .into());
        }
        check_tokenizer_of(self.weights(), &dataset, dir)?;
        let is_own = |own: &Path| own.canonicalize().ok() == dir.canonicalize().ok();
        if split.is_none() && (is_trained_on == Some(true) || self.config.data.dirs().any(is_own)) {
            tracing::warn!(
                "this includes the training text; --split validation scores only held-out text"
            );
        }
        Ok(dataset)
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
    /// The most sequences to score of each dataset.
    limit: u64,
    observer: EvalObserver<'o>,
}

impl Scorer<'_, '_> {
    fn score(&mut self, data: &EvalData<'_>) -> Result<EvalReport, ModelError> {
        let model = self.model;
        let limit = self.limit;
        let mut scored = data.description.clone();
        let mut left_out = data.left_out.clone();
        let seq_len = self.seq_len(data, &mut left_out)?;
        // A first pass finds faults in the data before hours are spent on it.
        let (count, bad) = data.read(seq_len, limit, |sequence| {
            model.check_tokens(&Vec::from_iter(sequence.iter().copied().map(data::token_id)))
        })?;
        let mut evaluation = Evaluation::default();
        let stop_tokens =
            if data.has_chats { model.stop_tokens().unwrap_or_default() } else { vec![] };
        let mut sum = 0.0;
        let mut text_bytes = 0;
        data.read(seq_len, limit, |sequence| {
            let weights = self.weights.take().map_or_else(|| model.load(seq_len), Ok)?;
            let mut batch = Batch::default();
            batch.push(sequence);
            let input = MicroBatch { tokens: &batch.inputs, targets: &batch.targets };
            let losses =
                self.weights.insert(weights).token_losses(model.kernels.as_ref(), input)?;
            evaluation.endings.count(&batch, &losses, &stop_tokens);
            sum = losses.into_iter().fold(sum, |sum, loss| sum + f64::from(loss));
            text_bytes += data.text_bytes(&sequence[1..]);
            evaluation.tokens += batch.unmasked_targets();
            evaluation.sequences += 1;
            evaluation.loss = sum / evaluation.tokens.max(1) as f64;
            (self.observer)(&evaluation, count.min(limit));
            Ok::<_, ModelError>(())
        })?;
        left_out.extend(bad.to_string().lines().map(str::to_owned));
        if count > limit {
            scored =
                format!("the first {limit} sequences of {}", scored.trim_start_matches("all of "));
            let remedy = match self.options.sequences {
                Some(_) => "raise --sequences to score them",
                None => "as during training; --split validation scores them",
            };
            left_out.insert(0, format!("all later sequences; {remedy}"));
        }
        if evaluation.tokens == 0 {
            let notes: String = left_out.iter().map(|it| format!("\n  left out: {it}")).collect();
            return Err(Diagnostic::new(format!("nothing to score in {scored}"))
                .with_remedy(format!("choose other data or another --split{notes}"))
                .into());
        }
        Ok(EvalReport {
            evaluation,
            sources: Vec::new(),
            is_estimate: count > limit,
            scored: vec![scored],
            left_out,
            seq_len,
            text_bytes,
            bits_per_byte: evaluation.bits_per_byte(text_bytes),
        })
    }

    /// The length of the sequences to score. Notes in `left_out` if chats must be cut to it.
    fn seq_len(
        &self,
        data: &EvalData<'_>,
        left_out: &mut Vec<String>,
    ) -> Result<usize, ModelError> {
        if !data.has_chats || self.options.data.is_none() {
            return Ok(self.options.seq_len.unwrap_or(self.model.config.train.seq_len));
        }
        let mut longest = 1;
        data.read(usize::MAX, self.limit, |chat| {
            longest = longest.max(chat.len() - 1);
            Ok::<_, DataError>(())
        })?;
        let room = self.model.context_length()?.max(MIN_ROOM_FOR_CHATS);
        let seq_len = self.options.seq_len.unwrap_or(longest.min(room));
        let cut = format!("the context of chats beyond --seq-len {seq_len}: they are cut");
        left_out.extend((longest > seq_len).then_some(cut));
        Ok(seq_len)
    }

    fn score_mixture(
        &mut self,
        mixture: &Dataset,
        part: ScoredPart,
    ) -> Result<EvalReport, ModelError> {
        let mut all = EvalReport::default();
        let mut weights = 0.0;
        let seq_len = self.model.config.train.seq_len;
        for data::MixtureSource { name, weight, dataset } in mixture.sources() {
            if part == ScoredPart::AsInRun && dataset.num_heldout(seq_len)? == 0 {
                all.left_out.push(format!("{name}: it has no complete held-out sequence"));
                continue;
            }
            let own = self.score(&part.select(dataset))?;
            weights += f64::from(*weight);
            all.is_estimate |= own.is_estimate;
            all.evaluation.loss += f64::from(*weight) * own.evaluation.loss;
            all.evaluation.tokens += own.evaluation.tokens;
            all.evaluation.sequences += own.evaluation.sequences;
            all.evaluation.endings += own.evaluation.endings;
            all.seq_len = own.seq_len;
            all.text_bytes += own.text_bytes;
            all.scored.extend(own.scored);
            all.left_out.extend(own.left_out.iter().map(|what| format!("{name}: {what}")));
            all.sources.push(SourceEvalRecord {
                step: self.model.step(),
                source: name.clone(),
                loss: own.evaluation.loss,
                bits_per_byte: own.bits_per_byte,
                eval_tokens: own.evaluation.tokens,
                loss_se: own.evaluation.loss_se,
                bits_per_byte_se: None,
                eval_sequences: own.evaluation.sequences,
            });
        }
        all.evaluation.loss /= weights;
        Ok(all)
    }
}

/// Chats of this length are scored whole, as `prepare` would keep them.
const MIN_ROOM_FOR_CHATS: usize = 2048;
