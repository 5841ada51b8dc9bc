//! [`derive`]: all defaults of a new run or federation, each with its reason
//! (docs/internals/default-hyperparameters.md).
//!
//! A default depends on the values of other settings, never on whether they were given. Only
//! `stage.rs` asks that. The result has every key that the run reads, so a run that resumes derives
//! nothing.

mod arithmetic;
mod batch;
mod context;
mod epochs;
mod fit;
mod layout;
mod privacy;
mod stage;
#[cfg(test)]
mod tests;

pub use arithmetic::Devices;
pub(super) use batch::{steps_for_tokens, token_budget};
pub use fit::least_tokens;
pub(crate) use fit::{FINE_TUNING_EPOCHS, Fit, MAX_EPOCHS, scarcest_corpus, size_for};
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::{Dataset, Manifest};
use neuroshard_model as model;
use neuroshard_model::{Dims, Growth};
use neuroshard_train as train;
use neuroshard_train::defaults::{
    Choice, Choices, Continued, Explanation, OptimizerRules, OuterLoop, Weights, shortness,
};
use serde::{Deserialize, Serialize};

use super::RunConfig;

/// What the defaults depend on, besides the settings.
#[derive(Clone, Copy, Default)]
pub struct Context<'a> {
    pub origin: Origin<'a>,
    pub hardware: Hardware,
    /// The opened dataset. Without it, the noise of a private run is not calibrated.
    pub dataset: Option<&'a Dataset>,
    pub federation: Option<Federation<'a>>,
    /// Set if the model's size and the token budget follow from the text and the machine.
    pub fit: Option<Fit>,
    /// Whether a pool may grow the model.
    pub may_grow: bool,
}

/// Where the first weights come from.
#[derive(Clone, Copy, Debug, Default)]
pub enum Origin<'a> {
    #[default]
    Random,
    /// A Hugging Face model that was trained on sequences of this length.
    Import { positions: usize },
    /// The run of `train --from`, whose settings lie below the given ones.
    Parent(&'a ParentRun),
}

/// The checkpoint that a run starts from.
#[derive(Clone, Debug)]
pub struct ParentRun {
    pub config: RunConfig,
    pub dims: Dims,
    /// Its context length, in tokens.
    pub context: usize,
    /// The optimizer steps that it has done.
    pub step: u64,
    /// Whether its run began by growing a smaller model.
    pub is_grown: bool,
    /// Whether the new run reads another prepared dataset.
    pub has_other_data: bool,
    /// Whether the new run's `train.tokens` come on top of all these steps, as `--tokens` do.
    pub precedes_tokens: bool,
}

/// The ranks and devices of a run. The default is one rank on a CPU.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Hardware {
    pub ranks: usize,
    /// Whether the ranks are the machines of a pool, which form one pipeline.
    pub is_pool: bool,
    pub devices: Devices,
    /// The least memory that a rank has free on its GPU, if it is known.
    pub gpu_free_bytes: Option<u64>,
}

/// The federation for which the settings are meant.
#[derive(Clone, Copy)]
pub struct Federation<'a> {
    /// The batches that all founding members together read in a step.
    pub batches: u64,
    /// Derives the rounds and spans of a run with this batch and length, and returns the inner
    /// steps of a round.
    pub derive_rounds: &'a dyn Fn(&train::Config, RunLength, &mut Choices) -> u64,
    /// Its length if nothing else sets one.
    pub rounds: u64,
    /// The model that it starts from. Its steps count from 0 all the same.
    pub model: Option<TrainedModel>,
    /// The model's final size, if it may grow.
    pub grows_to: Option<Dims>,
    /// The outer loop of a run with this length and batch, unless `[outer]` is invalid.
    pub outer_loop: &'a dyn Fn(&train::Config) -> Option<OuterLoop>,
}

/// The lengths of the sequences that a trained model has seen.
#[derive(Clone, Copy, Debug)]
pub struct TrainedModel {
    /// That of its settings.
    pub seq_len: usize,
    /// The longest that a fine-tuning takes unasked.
    pub context: usize,
}

/// How long each founder of a federation trains.
#[derive(Clone, Copy, Debug)]
pub enum RunLength {
    /// These steps, which the rounds must divide.
    Exactly(u64),
    /// These steps, and the rest of the last round.
    AtLeast(u64),
    Rounds(u64),
}

/// Complete settings, and why the derived ones have their values.
#[derive(Clone, Debug)]
pub struct Derived {
    pub config: RunConfig,
    pub explanations: Vec<Explanation>,
}

/// Completes `config`, which has the given values and below them those of a parent run. Each step
/// reads only settings that earlier steps have completed.
///
/// `config` has not been validated yet. What makes a derivation impossible is added to `errors`.
pub(super) fn derive(
    config: RunConfig,
    context: &Context<'_>,
    errors: &mut ValidationErrors,
) -> Derived {
    let mut run = Derivation::new(config, context);
    run.derive_privacy_unit();
    run.derive_size();
    run.derive_model();
    run.derive_arithmetic();
    errors.merge(run.derive_first_step());
    run.derive_seq_len();
    run.derive_rope_scaling();
    run.derive_tokens_for_epochs();
    run.derive_budget();
    errors.merge(run.derive_batch());
    run.derive_accumulation();
    run.derive_shards();
    let round = run.derive_rounds();
    errors.merge(run.derive_steps(round));
    run.derive_optimizer();
    // From here on, train.steps alone says how long the run is.
    run.config.train.tokens = None;
    run.config.epochs = None;
    run.derive_checkpoint_period();
    errors.merge(run.derive_privacy());
    run.derive_layout();
    let mut explanations = run.choices.into_explanations();
    // The setting is a float only so that it can be written as 2e9.
    for budget in explanations.iter_mut().filter(|it| it.key == "train.tokens") {
        budget.value = budget.value.as_f64().map(|tokens| tokens as u64).into();
    }
    Derived { config: run.config, explanations }
}

/// The state of [`derive`].
struct Derivation<'a> {
    config: RunConfig,
    choices: Choices,
    context: &'a Context<'a>,
    /// The model's sizes. No derived key of `[model]` matters to a later rule.
    dims: Dims,
    /// Of the datasets that consist of chats, the one with the shortest sequences.
    chats: Option<Manifest>,
    /// The dataset in `data.dir`, if it can be read.
    text: Option<Manifest>,
}

impl<'a> Derivation<'a> {
    fn new(config: RunConfig, context: &'a Context<'a>) -> Self {
        // Validation reports an invalid model. Another in its place avoids follow-up errors.
        let dims = config.model.without_rope_scaling().dims();
        let dims = dims.or_else(|_| model::Config::default().dims());
        let Ok(dims) = dims else { unreachable!("the default model is valid") };
        let chats = config.data.chat_manifests().min_by_key(|chats| chats.split.block_tokens);
        let text = config.data.dir.as_deref().and_then(|dir| Manifest::load(dir).ok());
        Self { choices: Choices::new(config.given.clone()), config, context, dims, chats, text }
    }

    fn derive_model(&mut self) {
        // A federation's vocabulary follows from a dataset that it may still have to prepare.
        if self.context.federation.is_some() {
            return;
        }
        let parent = self.parent();
        let Self { config: RunConfig { model, data, .. }, choices, .. } = self;
        let manifest = data.first_dir().map(Manifest::load);
        if let (Some(Ok(manifest)), Origin::Random) = (&manifest, self.context.origin) {
            let vocab = Choice::new(Some(manifest.vocab_size), "It is the dataset's.");
            choices.apply("model.vocab", &mut model.vocab, vocab);
        }
        if let Some(parent) = parent.filter(|parent| parent.dims.width < self.dims.width) {
            let eps = model::shortest_decimal(Growth::norm_eps(&parent.dims, self.dims.width));
            let reason = "With it, the wider model has the same outputs as its parent.";
            choices.apply("model.norm_eps", &mut model.norm_eps, Choice::new(Some(eps), reason));
        }
        if self.context.hardware.is_pool {
            let layers = parent.map_or(1, |parent| parent.dims.cut_every.max(1));
            let reason = "The machines of a pool send rounded activations to each other.";
            let layers = Choice::announced(Some(layers), reason);
            choices.apply("model.cut_every", &mut model.cut_every, layers);
        }
        // A dataset that cannot be read leaves its vocabulary unknown.
        let is_vocab_known = model.vocab.is_some() || !matches!(manifest, Some(Err(_)));
        *model = model.with_all_keys();
        model.vocab = model.vocab.filter(|_| is_vocab_known);
    }

    fn derive_optimizer(&mut self) {
        let train = &self.config.train;
        let federation = self.context.federation;
        let steps = train.steps.saturating_sub(self.config.optim.first_step());
        let batch_tokens = train.batch_tokens();
        let tokens = train.tokens.unwrap_or(batch_tokens as f64 * steps as f64);
        let weights = match (self.continued(), self.context.origin) {
            (Some(ParentRun { config, step, .. }), _) => Weights::Continued(Continued {
                optim: &config.optim,
                batch_tokens: config.train.batch_tokens(),
                step: *step,
                steps: config.train.steps,
            }),
            (None, Origin::Random) => Weights::Random,
            (None, _) => Weights::Loaded,
        };
        let grows_to = match federation {
            Some(federation) => federation.grows_to,
            None if self.context.may_grow => self.dims.larger_sizes().last(),
            None => self.grows().then_some(self.dims),
        };
        let rules = OptimizerRules {
            dims: self.dims,
            grows_to,
            batch_tokens,
            steps,
            shortness: self.shortness(tokens),
            is_private: self.config.privacy.is_on(),
            weights,
            outer: federation.and_then(|federation| (federation.outer_loop)(train)),
        };
        rules.apply(&mut self.config.optim, &mut self.choices);
    }

    fn derive_checkpoint_period(&mut self) {
        // Each member of a federation has its own.
        if self.context.federation.is_none() {
            let period = self.config.train.checkpoint_period();
            self.config.train.checkpoint_every_s = Some(period.map_or(0, |it| it.as_secs()));
        }
    }

    fn parent(&self) -> Option<&'a ParentRun> {
        match self.context.origin {
            Origin::Parent(parent) => Some(parent),
            Origin::Random | Origin::Import { .. } => None,
        }
    }

    /// Whether the model starts with new layers, which no step has trained yet.
    fn grows(&self) -> bool {
        self.parent().is_some_and(|parent| {
            !self.dims.has_shape_of(&parent.dims) || parent.is_grown && parent.step == 0
        })
    }

    /// Whether the run trains all weights from their random initialization.
    fn is_from_scratch(&self) -> bool {
        matches!(self.context.origin, Origin::Random) && self.config.optim.finetune_from.is_none()
    }

    /// Whether this is the kind of run on which the defaults for short runs were measured.
    fn may_be_short(&self) -> bool {
        let is_plain = self.context.federation.is_none() && !self.context.may_grow;
        self.is_from_scratch() && is_plain && !self.config.privacy.is_on()
    }

    fn shortness(&self, tokens: f64) -> f64 {
        if self.may_be_short() { shortness(&self.dims, tokens) } else { 0.0 }
    }
}

impl ParentRun {
    /// An import and a federation's model are trained, although they have done no steps here.
    fn is_trained(&self) -> bool {
        self.step > 0
            || self.config.run.parent.is_some()
            || self.config.optim.finetune_from.is_some()
    }
}

impl Default for Hardware {
    fn default() -> Self {
        Self { ranks: 1, is_pool: false, devices: Devices::Cpus, gpu_free_bytes: None }
    }
}
