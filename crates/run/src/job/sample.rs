//! Samples of what a model writes. All samples of a run have the same prompt and the same seed.
//!
//! The prompt never comes from the training data. So a sample reveals no more than the weights do,
//! and costs a private run none of its privacy budget.

use std::path::Path;
use std::time::{Duration, Instant};

use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_data::{ChatMessage, ChatTemplate, Dataset, Manifest};
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_kernels::backend::malloc;
use neuroshard_kernels::ops::Kernels;
use neuroshard_model as model;
use neuroshard_model::{DecodingBatch, DecodingRequest, NeuroLlm, PackedModel};
use neuroshard_page::{Sample, SampleLog};
use neuroshard_train::parallel::{SaveMode, Zero};
use neuroshard_train::weights::{CheckpointWeights, StoredWeights};
use neuroshard_train::{Plan, StopSignal, Trainer};

use super::Error;
use super::model::{GenerateOptions, ModelError, WeightLoader, free_bytes};

/// Writes the samples of a plain run into its directory. Only rank 0 has one.
pub(super) struct SampleRecorder<'a> {
    plan: &'a Plan,
    dataset: &'a Dataset,
    dir: &'a Path,
    stop: &'a StopSignal,
    /// The sample of the model that the run starts from, until the run's directory exists.
    of_parent: Option<String>,
    /// When the next sample is due that the user has not asked for.
    next_at: Instant,
}

impl<'a> SampleRecorder<'a> {
    pub fn new(plan: &'a Plan, dataset: &'a Dataset, dir: &'a Path, stop: &'a StopSignal) -> Self {
        Self { plan, dataset, dir, stop, of_parent: None, next_at: Instant::now() + MIN_INTERVAL }
    }

    /// Samples the `checkpoint` that a new run starts from, unless the training loop will offer its
    /// weights at step 0. Call it before the trainer takes the memory.
    pub fn sample_parent(&mut self, kernels: &dyn Kernels, checkpoint: &Path) {
        if self.first_step() > 0 || self.plan.dims.lora.is_some() {
            let proceed = || !self.stop.is_requested();
            self.of_parent = or_warn(self.sample_checkpoint(kernels, checkpoint, &proceed));
        }
    }

    /// Records a sample of a run that has ended with `checkpoint`, and returns it.
    pub fn sample_end(&self, trainer: Trainer, checkpoint: Option<&Path>) -> Option<String> {
        if self.plan.dims.lora.is_none() {
            return self.sample(&trainer, &|| true);
        }
        // LoRA is used to save memory, so the checkpoint's weights take the place of the trainer.
        let step = trainer.steps_done();
        let kernels = trainer.into_kernels();
        malloc::release_free_pages();
        let text = or_warn(self.sample_checkpoint(kernels.as_ref(), checkpoint?, &|| true))?;
        self.record(step, &text);
        Some(text)
    }

    /// Loads a checkpoint as `chat` does. That needs less memory than a trainer with whole weights,
    /// so it must be called while there is none.
    fn sample_checkpoint(
        &self,
        kernels: &dyn Kernels,
        checkpoint: &Path,
        proceed: &dyn Fn() -> bool,
    ) -> Result<Option<String>, Error> {
        let plan = self.plan;
        let is_split = plan.parallel.stages > 1 || plan.parallel.zero == Zero::Weights;
        if is_split || plan.save_mode == SaveMode::Synchronous {
            return Ok(None);
        }
        let weights = CheckpointWeights::new(SavedCheckpoint::open(checkpoint)?)?;
        // A parent with a smaller vocabulary may lack tokens of the prompt.
        if weights.dims().vocab != plan.dims.vocab {
            return Ok(None);
        }
        let loader = WeightLoader { weights: &weights, kernels, precision: plan.precision };
        let model = loader.load(plan.train.seq_len)?;
        generate(kernels, model, plan, self.dataset, proceed)
    }

    /// Records the sample of the parent. Call it once the run has its directory.
    pub fn record_parent(&mut self) {
        if let Some(text) = self.of_parent.take() {
            self.record(self.first_step(), &text);
        }
    }

    /// Records a sample if one is due. Returns it if `train.sample_every` has asked for it.
    pub fn sample_if_due(&mut self, trainer: &Trainer) -> Option<String> {
        let step = trainer.steps_done();
        let every = self.plan.train.sample_every;
        let is_requested = every > 0 && step.is_multiple_of(every);
        let begun = Instant::now();
        if !is_requested && step > 0 && begun < self.next_at {
            return None;
        }
        let text = self.sample(trainer, &|| !self.stop.is_requested());
        self.next_at = Instant::now() + (begun.elapsed() * PAUSE_FACTOR).max(MIN_INTERVAL);
        text.filter(|_| is_requested)
    }

    /// Records a sample of the weights of `trainer` and returns it, unless `proceed` ends it early.
    fn sample(&self, trainer: &Trainer, proceed: &dyn Fn() -> bool) -> Option<String> {
        // Such a run has no memory for a copy of its weights.
        if self.plan.save_mode == SaveMode::Synchronous {
            return None;
        }
        let text = or_warn(sample_text(trainer, self.dataset, proceed))?;
        self.record(trainer.steps_done(), &text);
        Some(text)
    }

    fn record(&self, step: u64, text: &str) {
        let is_start = step == self.first_step();
        let label = if is_start { "At the start".to_owned() } else { format!("After step {step}") };
        let sample = Sample { label, text: text.to_owned() };
        files::optional(&self.dir.join(SampleLog::FILE), || SampleLog::record(self.dir, sample));
    }

    fn first_step(&self) -> u64 {
        self.plan.parent.map_or(0, |parent| parent.step)
    }
}

/// What the model of `trainer` writes: the start of a document or, if `dataset` has chats, a reply.
/// `None` if this rank does not hold the whole model, if it lacks the memory for a copy, or if
/// `proceed` returns `false`. It involves no other rank.
pub fn sample_text(
    trainer: &Trainer,
    dataset: &Dataset,
    proceed: &dyn Fn() -> bool,
) -> Result<Option<String>, Error> {
    let kernels = trainer.kernels();
    if free_bytes(kernels) < sample_bytes(trainer.plan()) {
        return Ok(None);
    }
    let Some(model) = trainer.model()? else { return Ok(None) };
    generate(kernels, model, trainer.plan(), dataset, proceed)
}

/// The memory that a sample needs on the device: a copy of the weights, and their packed form.
pub fn sample_bytes(plan: &Plan) -> u64 {
    let element_bytes = plan.precision.activation_dtype().size_bytes() as u64;
    plan.dims.parameters().saturating_mul(2 * element_bytes)
}

/// Training does not depend on samples, so a failure is only a warning.
pub fn or_warn(sample: Result<Option<String>, Error>) -> Option<String> {
    sample.unwrap_or_else(|error| {
        tracing::warn!("cannot generate a sample: {}", one_line(&error));
        None
    })
}

/// Like [`sample_text`], for a `model` that has been loaded.
pub fn generate(
    kernels: &dyn Kernels,
    model: NeuroLlm,
    plan: &Plan,
    dataset: &Dataset,
    proceed: &dyn Fn() -> bool,
) -> Result<Option<String>, Error> {
    let seq_len = plan.train.seq_len;
    let mut prompt = vec![dataset.tokenizer().end_of_text()];
    let mut stop_tokens = Vec::new();
    let mut text = String::new();
    if let Some(chats) = dataset.corpora().find(|corpus| corpus.manifest().is_masked())
        && let Some(template) = ChatTemplate::next_to(&chats.dir().join(Manifest::TOKENIZER_FILE))?
    {
        let tokenizer = chats.tokenizer().clone();
        let greeting = ChatMessage::new("user", "Hello!");
        stop_tokens = dataset.stop_tokens();
        text = format!("> {}\n", greeting.content());
        prompt = template.prompt(&tokenizer, &vec![greeting].into())?.tokens;
        prompt.drain(..prompt.len().saturating_sub(seq_len - seq_len / 4));
    }
    let max_tokens = SAMPLE_TOKENS.min(seq_len.saturating_sub(prompt.len()));
    let options = GenerateOptions { max_tokens, seed: plan.seed, ..Default::default() };
    let tokens = decode(kernels, model, options.request(prompt), &stop_tokens, proceed);
    let tokens = tokens.map_err(ModelError::from)?;
    // The copy's pages would otherwise add to those of the next step.
    malloc::release_free_pages();
    let tokenizer = dataset.tokenizer();
    for document in tokens.split(|token| *token == tokenizer.end_of_text()) {
        text += &tokenizer.decode(document)?;
        text.push('\n');
    }
    Ok(proceed().then(|| text.trim().to_owned()))
}

/// The tokens that `model` generates for `request`, for as long as `proceed` returns `true`.
fn decode(
    kernels: &dyn Kernels,
    model: NeuroLlm,
    request: DecodingRequest,
    stop_tokens: &[u32],
    proceed: &dyn Fn() -> bool,
) -> Result<Vec<u32>, model::ModelError> {
    let model = PackedModel::new(kernels, model)?;
    let mut batch = DecodingBatch::new(kernels, &model, stop_tokens, free_bytes(kernels));
    if request.max_tokens > 0 {
        batch.add(0, request)?;
    }
    let mut tokens = Vec::new();
    while !batch.is_empty() && proceed() {
        tokens.extend(batch.step()?.into_iter().filter_map(|(_, token)| token));
    }
    Ok(tokens)
}

const SAMPLE_TOKENS: usize = 60;
/// The least time between two samples that only the run's page shows.
const MIN_INTERVAL: Duration = Duration::from_secs(60);
/// Such samples take at most half a percent of the time.
const PAUSE_FACTOR: u32 = 200;
