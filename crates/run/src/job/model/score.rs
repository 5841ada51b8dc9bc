//! Log-probabilities of a text.

use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data::{Dataset, Tokenizer};
use neuroshard_formats::export::TOKENIZER_FILE;
use neuroshard_model::MicroBatch;
use neuroshard_train::weights::ModelFiles;

use super::{Model, ModelError};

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

    /// The perplexity per token: `exp(loss)`.
    pub fn perplexity(&self) -> f64 {
        libm::exp(self.loss())
    }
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
        let count = tokens.len() - 1;
        let kernels = self.kernels.clone();
        let window = self.context_length()?.clamp(1, count);
        let kernels = kernels.as_ref();
        let model = self.dense(window)?;
        let mut log_probs = Vec::with_capacity(count);
        while log_probs.len() < count {
            // The last window ends with the text, so that it has a whole context too.
            let start = log_probs.len().saturating_sub(window / 2).min(count - window);
            let inputs = &tokens[start..][..window];
            let targets = &tokens[start + 1..][..window];
            let losses = model.token_losses(kernels, MicroBatch { tokens: inputs, targets })?;
            let scored = log_probs.len() - start;
            log_probs.extend(losses[scored..].iter().map(|loss| -loss));
        }
        Ok(Score { tokens, log_probs })
    }
}

/// Checks that the dataset in `dir` has the tokenizer that `saved` was trained with.
pub fn check_tokenizer_of(
    saved: &dyn ModelFiles,
    dataset: &Dataset,
    dir: &Path,
) -> Result<(), ModelError> {
    let checkpoint = saved.path();
    let Some(json) = saved.attachment(TOKENIZER_FILE)? else {
        let [model, dir] = [checkpoint, dir].map(Path::display);
        let message = format!(
            "{model} has no tokenizer that can be read, so the token IDs of {dir} mean something \
             else to it"
        );
        let remedy = format!(
            "choose a model with a byte-level BPE tokenizer. If this one was trained with the \
             dataset's, put that {TOKENIZER_FILE} into a copy of it"
        );
        return Err(Diagnostic::new(message).with_remedy(remedy).into());
    };
    let read = |name: &str| Ok::<_, ModelError>(saved.attachment(name)?);
    let ours = Tokenizer::from_files(&checkpoint.join(TOKENIZER_FILE), json, read)?;
    let corpus = dataset.corpus();
    if !corpus.tokenizer().extends(&ours) {
        let message =
            format!("{}: prepared with another tokenizer than the model's", dir.display());
        let model = neuroshard_base::shell::quote(checkpoint);
        let remedy = format!(
            "name the raw files instead, or prepare them with {} {model}",
            named("tokenizer")
        );
        return Err(Diagnostic::new(message).with_remedy(remedy).into());
    }
    let end = corpus.tokenizer().end_of_text();
    let stops = saved.stop_tokens(&ours)?.contains(&end);
    // Training on chats adds their stop tokens to the model's.
    if !stops && corpus.chat_settings().is_none() {
        tracing::warn!(
            "{}: documents end with token {end}, at which the model does not stop; prepare them \
             with its EOS token: {end_token} {:?}",
            dir.display(),
            ours.token_text(ours.end_of_text()).unwrap_or_default(),
            end_token = named("end_token")
        );
    }
    Ok(())
}
