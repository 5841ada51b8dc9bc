//! The defaults of the sequence length, the batch, its shards and the number of steps.

use neuroshard_base::naming::named;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_train as train;
use neuroshard_train::defaults::{Choice, OptimizerRules, is_small_model};
use neuroshard_train::parallel::{
    DEFAULT_SHARDS, can_divide_shards, default_shards, largest_divisor,
};
use neuroshard_train::{Disclosure, MAX_STEPS};

use super::{Derivation, Devices, Hardware, Origin, ParentRun, RunConfig, RunLength, TrainedModel};

impl Derivation<'_> {
    pub(super) fn derive_seq_len(&mut self) {
        let usual = self.usual_seq_len();
        let wanted = usual.as_ref().map_or(self.config.train.seq_len, |(tokens, _)| *tokens);
        // A federation's dataset is public, and chats have the length that they were packed for.
        let may_fit = self.context.federation.is_some()
            || self.config.privacy.may_depend_on_text(Disclosure::Settings);
        let text = self.text.as_ref().filter(|text| may_fit || text.is_masked());
        let longest = text.map(|text| text.longest_default_seq_len() as usize);
        let choice = match (longest.filter(|longest| *longest < wanted), usual) {
            (Some(longest), _) => {
                Choice::announced(longest, "The dataset has no longer sequences.")
            }
            (None, Some((tokens, reason))) if self.is_longer_than_parent(tokens) => {
                Choice::announced(tokens, reason)
            }
            (None, Some((tokens, reason))) => Choice::new(tokens, reason),
            (None, None) => return,
        };
        self.choices.apply("train.seq_len", &mut self.config.train.seq_len, choice);
    }

    /// The sequence length if the text is long enough, and the reason. `None` keeps the parent's.
    fn usual_seq_len(&self) -> Option<(usize, &'static str)> {
        let usual = train::Config::default().seq_len;
        let chats = self.chats.as_ref().filter(|_| self.continued().is_none());
        if let Some(model) = self.context.federation.and_then(|it| it.model)
            && chats.is_none()
        {
            return Some(self.seq_len_within(model));
        }
        Some(match (chats, self.context.origin) {
            (Some(chats), _) => (
                (chats.split.block_tokens as usize).saturating_sub(1),
                "The chats were packed for this length.",
            ),
            (None, Origin::Parent(parent)) => return self.fine_tuning_seq_len(parent),
            (None, Origin::Import { positions }) if (1..usual).contains(&positions) => {
                (positions, "The model was trained on no longer sequences.")
            }
            (None, Origin::Import { .. }) => (usual, "It keeps fine-tuning cheap."),
            (None, Origin::Random) => match train::default_seq_len(&self.dims) {
                long if long > usual => {
                    (long, "Models from the size of 125m up take long sequences.")
                }
                _ => (usual, "Models below the size of 125m take short sequences."),
            },
        })
    }

    /// `None` if the run goes on as its parent did.
    fn fine_tuning_seq_len(&self, parent: &ParentRun) -> Option<(usize, &'static str)> {
        // A private run protects sequences, so their length must not depend on its text.
        if self.continued().is_some() || self.grows() || self.config.privacy.is_on() {
            return None;
        }
        let (seq_len, context) = (parent.config.train.seq_len, parent.context);
        Some(self.seq_len_within(TrainedModel { seq_len, context }))
    }

    /// The length of a new model of this size, as far as the context of the trained `model` and the
    /// amount of text allow.
    fn seq_len_within(&self, model: TrainedModel) -> (usize, &'static str) {
        let least = model.seq_len;
        let usual = train::default_seq_len(&self.dims);
        let (mut tokens, mut reason) = if model.context < usual {
            (model.context & !1, "The model was trained on no longer sequences.")
        } else {
            (usual, "It is the usual length for a model of this size.")
        };
        let is_scarce = |tokens: usize| {
            let text = self.text.as_ref();
            text.is_some_and(|text| text.training_tokens() / (tokens as u64) < MIN_SEQUENCES)
        };
        while tokens > least && is_scarce(tokens) {
            tokens = tokens.next_power_of_two() / 2;
            reason = "The text would give too few longer sequences.";
        }
        if tokens < least { (least, "It is the parent's.") } else { (tokens, reason) }
    }

    /// Whether sequences of text have more `tokens` than those in the parent's settings.
    fn is_longer_than_parent(&self, tokens: usize) -> bool {
        self.chats.is_none() && self.parent().is_some_and(|it| tokens > it.config.train.seq_len)
    }

    pub(super) fn derive_batch(&mut self) -> Result<(), ValidationErrors> {
        let tokens = token_budget(&self.config.train);
        let (sequences, mut reason) = match (self.parent(), &tokens) {
            (Some(parent), _) => {
                (parent.config.train.batch_sequences, "It is the parent's.".into())
            }
            (None, Ok(Some(tokens))) => self.batch_for(*tokens),
            (None, _) => (self.usual_batch(), "It is the usual size for this model.".into()),
        };
        let fitted = self.fit_batch(sequences);
        if fitted < sequences {
            reason = "With so few tokens, a larger batch would leave too few steps.".into();
        }
        let sequences = self.limit_batch_to_data(fitted);
        if sequences < fitted {
            reason = "The data has too few sequences for a larger batch.".into();
        }
        let is_fixed = self.config.given.contains("train.accumulation_steps");
        let sub_batches = if is_fixed { self.config.train.accumulation_steps } else { 1 };
        let parts = self.batch_divisor() * sub_batches.clamp(1, MAX_SHARDS);
        let rounded = sequences.checked_next_multiple_of(parts).unwrap_or(sequences);
        if rounded != sequences {
            reason += " It is rounded up, so that it divides into batch shards.";
        }
        let choice = if self.config.train.tokens.is_some() || rounded != sequences {
            Choice::announced(rounded, reason)
        } else {
            Choice::new(rounded, reason)
        };
        let batch = &mut self.config.train.batch_sequences;
        self.choices.apply("train.batch_sequences", batch, choice);
        tokens.map(drop)
    }

    /// The batch of a run without a token budget, in sequences.
    fn usual_batch(&self) -> usize {
        let usual = train::Config::default();
        let long = train::default_seq_len(&self.dims);
        if self.is_from_scratch() && long > usual.seq_len && self.config.train.seq_len >= long {
            // One sequence per batch shard keeps a step short on a small machine.
            DEFAULT_SHARDS
        } else {
            usual.batch_sequences
        }
    }

    /// The batch for a budget of `tokens`, and the reason. It is a power of two, which divides
    /// among many ranks.
    fn batch_for(&self, tokens: f64) -> (usize, String) {
        let seq_len = self.config.train.seq_len.max(1);
        let batches = self.context.federation.map_or(1, |it| it.batches.max(1));
        // Li et al. 2025, arXiv:2503.04715, eq. 1.
        let best = 0.58 * libm::pow(tokens, 0.571) / batches as f64 / seq_len as f64;
        let nearest = ((best * 2.0 / 3.0) as usize).next_power_of_two();
        let half = self.usual_batch() / 2;
        let half_tokens = half.saturating_mul(seq_len) as u64;
        // A federation's batches add up, and a smaller one also leaves it more rounds.
        let is_federated = self.context.federation.is_some() && self.is_from_scratch();
        let may_halve = (self.may_be_short() && is_small_model(&self.dims) || is_federated)
            && half >= DEFAULT_SHARDS
            && half_tokens >= MIN_BATCH_TOKENS
            && OptimizerRules::suits_muon(&self.dims, half_tokens, self.shortness(tokens));
        let least = if may_halve { half } else { self.usual_batch() };
        let outcome = if nearest < least {
            "but steps that small would be slow"
        } else {
            "which is rounded to a power of two"
        };
        (nearest.max(least), format!("The token budget suits {best:.1} sequences, {outcome}."))
    }

    /// Drops the accumulation of a parent if it does not suit this run.
    pub(super) fn derive_accumulation(&mut self) {
        let parts = self.batch_divisor().saturating_mul(self.config.train.accumulation_steps);
        let RunConfig { train, privacy, .. } = &mut self.config;
        let is_usable = train.batch_sequences.is_multiple_of(parts) && !privacy.is_on();
        if train.accumulation_steps > 1 && !is_usable {
            let choice = Choice::new(1, "The parent's does not suit this run.");
            self.choices.apply("train.accumulation_steps", &mut train.accumulation_steps, choice);
        }
    }

    /// Keeps the shards of a parent, or the automatic ones, if the ranks can divide them.
    pub(super) fn derive_shards(&mut self) {
        let batch = self.config.train.sub_batch_sequences();
        let ranks = self.data_parallel_size();
        let automatic = default_shards(batch);
        let inherited = self.parent().map(|parent| parent.config.parallel.shards);
        let is_usable =
            |&shards: &usize| batch.is_multiple_of(shards) && can_divide_shards(ranks, shards);
        let choice = if let Some(shards) = inherited.filter(is_usable) {
            Choice::new(shards, "It is the parent's.")
        } else if let Some(shards) = self.shards_of_single_gpu().filter(|&it| it < automatic) {
            let reason = format!(
                "Fewer batch shards give the GPU larger micro-batches, but the run cannot resume \
                 on more data-parallel GPUs than it has shards. For more, set it to {automatic} \
                 now, or continue with {} later.",
                named("from")
            );
            Choice::announced(shards, reason)
        } else if !can_divide_shards(ranks, automatic) && batch.is_multiple_of(ranks) {
            Choice::announced(ranks, "There is one batch shard per data-parallel rank.")
        } else {
            let reason = format!(
                "It stands for {automatic}, the largest power of two up to {DEFAULT_SHARDS} that \
                 divides the batch."
            );
            Choice::new(0, reason)
        };
        self.choices.apply("parallel.shards", &mut self.config.parallel.shards, choice);
    }

    /// The most shards that leave a `bf16` run on one GPU its largest micro-batch, which cannot
    /// span them. `grid` starts from the usual ones, which give the same result on every device.
    fn shards_of_single_gpu(&self) -> Option<usize> {
        let Hardware { ranks, devices, .. } = self.context.hardware;
        let RunConfig { train, numerics, privacy, .. } = &self.config;
        let is_inexact = devices == Devices::GpusOfOneKind && !numerics.profile.is_exact();
        let batch = train.sub_batch_sequences();
        let micro_batches = batch / largest_divisor(batch, self.largest_gpu_micro_batch());
        (is_inexact && ranks == 1 && !privacy.is_on()).then(|| default_shards(micro_batches))
    }

    /// The upper limit of a GPU's micro-batch, in sequences.
    pub(super) fn largest_gpu_micro_batch(&self) -> usize {
        match self.config.train.micro_batch_sequences {
            0 => train::gpu_micro_batch(self.config.train.seq_len),
            sequences => sequences,
        }
    }

    /// What must divide a sub-batch. Shards that are derived divide the batch that the ranks lead
    /// to, so setting them to that value leads to the same batch.
    fn batch_divisor(&self) -> usize {
        let shards = self.config.parallel.shards;
        let is_fixed = shards > 0 && self.config.given.contains("parallel.shards");
        if is_fixed { shards.min(MAX_SHARDS) } else { self.data_parallel_size() }
    }

    /// The ranks that share a batch; 1 if the ranks do not fit the pipeline stages.
    fn data_parallel_size(&self) -> usize {
        let ranks = self.context.hardware.ranks;
        let stages = self.config.parallel.stages;
        let size = ranks.checked_div(stages).filter(|_| ranks.is_multiple_of(stages));
        size.filter(|size| (1..=MAX_SHARDS).contains(size)).unwrap_or(1)
    }

    /// Returns the steps of a round, which are 1 outside a federation.
    pub(super) fn derive_rounds(&mut self) -> u64 {
        let Some(federation) = self.context.federation else { return 1 };
        let train = &self.config.train;
        let batches = federation.batches.max(1);
        let length = match token_budget(train) {
            Ok(Some(tokens)) => {
                let steps = tokens / self.config.step_tokens() / batches as f64;
                RunLength::AtLeast(steps.ceil() as u64)
            }
            _ if self.config.given.contains("train.steps") => RunLength::Exactly(train.steps),
            _ => match self.steps_for_chats(batches, 1) {
                Some(steps) => RunLength::AtLeast(steps),
                None => RunLength::Rounds(federation.rounds),
            },
        };
        (federation.derive_rounds)(train, length, &mut self.choices)
    }

    pub(super) fn derive_steps(&mut self, round: u64) -> Result<(), ValidationErrors> {
        let federation = self.context.federation;
        let batches = federation.map_or(1, |it| it.batches);
        let epochs = self.config.epochs;
        let before_tokens = self.parent().filter(|it| it.precedes_tokens || epochs.is_some());
        let first = before_tokens.map_or(self.config.optim.first_step(), |parent| parent.step);
        let for_tokens = steps_for_tokens(&self.config, first, batches, round)?;
        let choice = match (for_tokens, self.steps_for_chats(batches, round), federation) {
            (Some(steps), ..) if epochs.is_some() => {
                Choice::new(steps, format!("It follows from {}.", named("epochs")))
            }
            (Some(steps), ..) => Choice::new(steps, "This many steps use up train.tokens."),
            _ if self.continued().is_some() => match self.steps_after_finished_parent() {
                Some(choice) => choice,
                None => return Ok(()),
            },
            (None, Some(steps), _) => Choice::new(steps, "That is two epochs of the chats."),
            (None, None, Some(federation)) => Choice::new(
                round.saturating_mul(federation.rounds),
                format!("That is {} rounds.", federation.rounds),
            ),
            (None, None, None) => {
                let more = train::Config::default().steps;
                let steps = self.parent().map_or(0, |parent| parent.step).saturating_add(more);
                Choice::new(steps, format!("Without train.tokens, a run takes {more} steps."))
            }
        };
        self.choices.apply("train.steps", &mut self.config.train.steps, choice);
        Ok(())
    }

    /// The last step of a run that continues a parent whose schedule has ended.
    fn steps_after_finished_parent(&self) -> Option<Choice<u64>> {
        let parent = self.parent().filter(|parent| parent.step >= parent.config.train.steps)?;
        let again = parent.step.saturating_sub(parent.config.optim.first_step()).max(1);
        let reason = "The parent has finished, so this run takes as many steps again.";
        Some(Choice::announced(parent.step.saturating_add(again), reason))
    }

    /// The last step of two epochs, in whole rounds, if the only dataset consists of chats.
    fn steps_for_chats(&self, batches: u64, round: u64) -> Option<u64> {
        let RunConfig { data, train, optim, privacy, .. } = &self.config;
        let chats = self.chats.as_ref().filter(|_| data.mixture.is_empty())?;
        // A private run has one chat in each sequence.
        let sequences = if privacy.is_on() {
            2 * privacy.public_size(chats.training_documents)
        } else {
            chats.fine_tuning_tokens().div_ceil((train.seq_len as u64).saturating_add(1))
        };
        let per_round =
            (train.batch_sequences as u64).saturating_mul(batches).saturating_mul(round);
        let steps = sequences.div_ceil(per_round.max(1)).saturating_mul(round);
        Some(optim.first_step().saturating_add(steps))
    }
}

/// The last step of a run with a valid `train.tokens`, which count from step `first`, if each step
/// reads `batches` batches and the run consists of whole rounds of `round` steps. Fails if a given
/// `train.steps` contradicts it.
pub(in crate::config) fn steps_for_tokens(
    config: &RunConfig,
    first: u64,
    batches: u64,
    round: u64,
) -> Result<Option<u64>, ValidationErrors> {
    let Ok(Some(tokens)) = token_budget(&config.train) else { return Ok(None) };
    let per_round = config.step_tokens() * batches.max(1) as f64 * round as f64;
    let rounds = (tokens / per_round.max(1.0)).ceil() as u64;
    let steps = first.saturating_add(rounds.saturating_mul(round));
    let reason = if steps >= MAX_STEPS {
        format!("{tokens} tokens need too many steps at this batch size")
    } else if config.given.contains("train.steps") && config.train.steps != steps {
        format!("that is {steps} steps, but train.steps differs; set only one of them")
    } else {
        return Ok(Some(steps));
    };
    Err(ValidationErrors::single("train.tokens", reason))
}

/// `train.tokens`, if it is set.
pub(in crate::config) fn token_budget(
    train: &train::Config,
) -> Result<Option<f64>, ValidationErrors> {
    match train.tokens {
        Some(tokens) if !(1.0..=MAX_TOKENS).contains(&tokens) => {
            let reason = format!("{tokens} is not within 1..={MAX_TOKENS:e}");
            Err(ValidationErrors::single("train.tokens", reason))
        }
        tokens => Ok(tokens),
    }
}

/// With this many, two epochs of the smallest batch still take over a hundred steps.
const MIN_SEQUENCES: u64 = 128;
/// Smaller batches are better per token, but not per second.
const MIN_BATCH_TOKENS: u64 = 2048;
/// The most batch shards that a default batch is rounded up for.
const MAX_SHARDS: usize = 1 << 16;
/// No corpus is larger.
const MAX_TOKENS: f64 = 1e15;
