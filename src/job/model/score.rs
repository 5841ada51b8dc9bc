//! Log-probabilities of a text, and the loss on held-out data.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Model, ModelError};
use crate::checkpoint::SavedCheckpoint;
use crate::config::RunConfig;
use crate::data;
use crate::data::{Dataset, Loader, Tokenizer};
use crate::export::TOKENIZER_FILE;
use crate::metrics::SourceEvalRecord;
use crate::model::{ActivationMode, Activations, MicroBatch};
use crate::ops::elementwise;
use crate::tensor::ViewMut;
use crate::train::{Evaluation, StopSignal, evaluate_model};

/// How likely a text is under a model.
#[derive(Clone, Debug, PartialEq)]
pub struct Score {
    /// `(T)`: the text's tokens.
    pub tokens: Vec<u32>,
    /// `(T - 1)`: element `i` is the log-probability of `tokens[i + 1]`, in nats.
    pub log_probs: Vec<f32>,
}

impl Score {
    /// The mean cross-entropy, in nats per token.
    pub fn loss(&self) -> f64 {
        -self.log_probs.iter().map(|&x| f64::from(x)).sum::<f64>() / self.log_probs.len() as f64
    }

    /// `exp(loss)`.
    pub fn perplexity(&self) -> f64 {
        libm::exp(self.loss())
    }
}

/// What [`Model::evaluate`] evaluates on.
#[derive(Clone, Debug, Default)]
pub struct EvalOptions {
    /// A dataset created by `neuroshard data prepare`. Default: the run's dataset.
    pub data: Option<PathBuf>,
    /// The number of held-out sequences, from the first. Default: all.
    pub sequences: Option<u64>,
    /// Tokens per sequence. Default: as in training.
    pub seq_len: Option<usize>,
}

/// The result of [`Model::evaluate`].
#[derive(Clone, Debug, PartialEq)]
pub struct EvalReport {
    /// The loss, and how many tokens and sequences it covers.
    pub evaluation: Evaluation,
    /// The same for each dataset of a mixture, whose loss is their weighted mean.
    pub sources: Vec<SourceEvalRecord>,
    /// The number of held-out sequences in the dataset.
    pub heldout_sequences: u64,
    /// The loss in bits per byte of text, which does not depend on the tokenizer.
    pub bits_per_byte: Option<f64>,
    /// The lowest achievable loss, in nats per token. Known only for the synthetic language.
    pub entropy_floor: Option<f64>,
}

impl Model {
    /// Computes the log-probability of every token of `text` but the first. A text longer than
    /// [`Model::context_length`] is scored in windows that overlap by half, so every later token
    /// is conditioned on at least half a context.
    ///
    /// # Errors
    /// As [`Model::encode`] and [`Model::logits`], and if the text has fewer than two tokens.
    pub fn score(&mut self, text: &str) -> Result<Score, ModelError> {
        let tokens = self.encode(text)?;
        if tokens.len() < 2 {
            return Err(ModelError::TextTooShort(tokens.len()));
        }
        self.check_tokens(&tokens)?;
        let (count, kernels) = (tokens.len() - 1, self.kernels.clone());
        let (window, kernels) = (self.context_length()?.clamp(1, count), kernels.as_ref());
        let model = self.dense(window)?;
        let mode = ActivationMode::ForwardOnly;
        let mut acts =
            Activations::new(kernels, model.dims(), model.precision(), (1, window), mode)?;
        let (mut log_probs, mut losses) = (Vec::with_capacity(count), vec![0.0f32; window]);
        while log_probs.len() < count {
            // The last window ends with the text, so that all have the same length.
            let start = log_probs.len().saturating_sub(window / 2).min(count - window);
            let (inputs, targets) = (&tokens[start..][..window], &tokens[start + 1..][..window]);
            model.losses(kernels, MicroBatch { tokens: inputs, targets }, &mut acts)?;
            let host = ViewMut::from_slice(&mut losses, &[window]);
            elementwise::copy(kernels, host, acts.losses().view())?;
            let scored = log_probs.len() - start;
            log_probs.extend(losses[scored..].iter().map(|loss| -loss));
        }
        Ok(Score { tokens, log_probs })
    }

    /// Measures the loss on held-out sequences, as `neuroshard eval` does.
    ///
    /// # Errors
    /// If the dataset is missing, has changed since training, has another tokenizer or has no
    /// held-out sequences, or if the weights cannot be loaded.
    pub fn evaluate(&self, options: &EvalOptions) -> Result<EvalReport, ModelError> {
        let seq_len = options.seq_len.unwrap_or(self.config.train.seq_len);
        let config = match &options.data {
            Some(dir) => data::Config { dir: Some(dir.clone()), ..data::Config::default() },
            None => self.config.data.clone(),
        };
        let dataset = Arc::new(Dataset::open(&config, self.dims.vocab)?);
        if options.data.is_none() {
            self.check_data(&dataset)?;
        }
        if let Some(dir) = config.first_dir() {
            let trained_on = self.checkpoint.manifest().plan.get("data");
            let has_changed = trained_on.is_some_and(|hash| *hash != dataset.hash().to_string());
            if options.data.is_none() && has_changed {
                return Err(ModelError::DatasetChanged(dir.to_owned()));
            }
            check_tokenizer_of(self.path(), &dataset, dir)?;
        }
        let loader = Loader::new(dataset.clone(), self.config.run.seed, seq_len, 1)?;
        let (kernels, model) = (self.kernels.as_ref(), self.load(seq_len)?);
        let (sequences, stop) = (options.sequences.unwrap_or(u64::MAX), StopSignal::new());
        let evaluation = evaluate_model(kernels, &model, &loader, sequences, seq_len, &stop)?;
        let (evaluation, mut sources) = evaluation.ok_or(ModelError::NoHeldout)?;
        sources.iter_mut().for_each(|source| source.step = self.step());
        if self.config.privacy.is_on() {
            tracing::warn!(
                "the model is private, but its loss is not: it reveals information about the \
                 evaluated text"
            );
        }
        let text_bytes = dataset.heldout_bytes(evaluation.sequences, seq_len)?;
        Ok(EvalReport {
            evaluation,
            sources,
            heldout_sequences: loader.num_heldout(),
            bits_per_byte: evaluation.bits_per_byte(text_bytes),
            entropy_floor: dataset.heldout_floor(evaluation.sequences, seq_len)?,
        })
    }
}

/// Checks that the dataset in `dir` has the tokenizer that `checkpoint` was trained with.
pub fn check_tokenizer_of(
    checkpoint: &Path,
    dataset: &Dataset,
    dir: &Path,
) -> Result<(), ModelError> {
    let saved = SavedCheckpoint::open(checkpoint)?;
    let Some(json) = saved.attachment(TOKENIZER_FILE)? else {
        let manifest = saved.manifest();
        let config = RunConfig::from_text("its run config", &manifest.config, &[])?;
        // A model imported without a tokenizer may know these tokens, until it has been trained.
        if config.data.first_dir().is_some() || manifest.progress.step == 0 {
            return Ok(());
        }
        return Err(ModelError::SyntheticVocabulary(dir.to_owned(), checkpoint.to_owned()));
    };
    let ours = Tokenizer::from_json(&checkpoint.join(TOKENIZER_FILE), json)?;
    match dataset.corpus() {
        Some(corpus) if corpus.tokenizer().extends(&ours) => Ok(()),
        _ => Err(ModelError::OtherTokenizer(dir.to_owned())),
    }
}
