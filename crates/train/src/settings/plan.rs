//! Everything that a run's config implies, validated.
//!
//! The hash of a plan is the identity of the job; `identity.rs` defines what it covers.

use std::collections::BTreeMap;
use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data as data;
use neuroshard_data::{DataError, Dataset, Loader, MixtureIdentity, ReadPositions};
use neuroshard_kernels::ops::Profile;
use neuroshard_model as model;
use neuroshard_model::{Dims, Growth, optim};
use serde::Serialize;

use super::config::{Config, Numerics, Run};
use super::identity::{differing_settings, hash_settings, job_settings};
use crate::parallel;
use crate::parallel::largest_divisor;
use crate::{Parent, PrivacyConfig};

/// The tables of a config file that decide the run. The fields have the names of the tables.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct PlanSections<'a> {
    pub run: &'a Run,
    pub model: &'a model::Config,
    pub data: &'a data::Config,
    pub numerics: &'a Numerics,
    pub parallel: &'a parallel::Config,
    pub train: &'a Config,
    pub optim: &'a optim::Config,
    pub privacy: &'a PrivacyConfig,
}

/// The validated settings of a run, with all derived values.
#[derive(Clone, Debug)]
pub struct Plan {
    /// `[train]`, with defaults resolved: `micro_batch_sequences` and `stop_after` are set.
    pub train: Config,
    /// `[parallel]`, with `shards` set.
    pub parallel: parallel::Config,
    pub optim: optim::Config,
    pub dims: Dims,
    /// Whether activation checkpointing is on.
    pub recompute: bool,
    /// The arithmetic.
    pub precision: Profile,
    pub privacy: PrivacyConfig,
    /// Seed of every random number.
    pub seed: u64,
    /// Micro-batches in an optimizer step.
    pub grad_accum_steps: usize,
    /// Tokens in an optimizer step.
    pub tokens_per_step: u64,
    /// See [`parallel::JobShape::pipeline_slack`]. It does not affect results.
    pub pipeline_slack: f64,
    /// How checkpoints are written, as the placement decides. It does not affect results.
    pub save_mode: parallel::SaveMode,
    /// The checkpoint of another run that this one started from.
    pub parent: Option<Parent>,
    /// Where the datasets stood when the mixture of this run began.
    pub positions: ReadPositions,
    /// The growth from the parent's model, if that was smaller.
    pub growth: Option<Growth>,
    /// What the hash covers, by key.
    pub hashed_settings: BTreeMap<String, String>,
    /// Hash of `hashed_settings`.
    pub hash: Hash,
}

impl Plan {
    /// The plan of a configuration on the data with the given identity, or all validation errors.
    pub fn new(parts: &PlanSections<'_>, data: Hash) -> Result<Self, ValidationErrors> {
        parts.validate()?;
        let dims = parts.model.dims()?;
        let mut train = parts.train.clone();
        let mut parallel = parts.parallel.clone();
        parallel.shards = parallel.shards(train.sub_batch_sequences());
        let shard_sequences = train.sub_batch_sequences() / parallel.shards;
        let at_most = match train.micro_batch_sequences {
            0 if parts.numerics.profile.is_exact() => default_micro_batch(train.seq_len),
            0 => gpu_micro_batch(train.seq_len),
            sequences => sequences,
        };
        train.micro_batch_sequences =
            if parts.privacy.is_on() { 1 } else { largest_divisor(shard_sequences, at_most) };
        train.stop_after = match train.stop_after {
            0 => train.steps,
            steps => steps.min(train.steps),
        };
        let resolved = PlanSections { train: &train, parallel: &parallel, ..*parts };
        let hashed_settings = job_settings(&resolved, &dims, data)
            .map_err(|error| ValidationErrors::single("the settings cannot be hashed", error))?;
        Ok(Self {
            optim: parts.optim.clone(),
            dims,
            recompute: parts.model.recompute(),
            precision: parts.numerics.profile,
            privacy: *parts.privacy,
            seed: parts.run.seed,
            grad_accum_steps: train.batch_sequences / train.micro_batch_sequences,
            tokens_per_step: (train.batch_sequences * train.seq_len) as u64,
            pipeline_slack: 0.0,
            save_mode: parallel::SaveMode::Background,
            parent: None,
            positions: ReadPositions::default(),
            growth: None,
            hash: hash_settings(&hashed_settings),
            hashed_settings,
            parallel,
            train,
        })
    }

    /// The plan of a run that began with a checkpoint of another one.
    pub fn with_parent(mut self, parent: Parent) -> Self {
        self.parent = Some(parent);
        self.growth = parent.growth(&self.dims, self.seed);
        self.hashed_settings.extend(parent.to_settings());
        self.hash = hash_settings(&self.hashed_settings);
        self
    }

    /// The plan of a run whose datasets go on from these read `positions`.
    pub fn with_positions(mut self, positions: ReadPositions) -> Self {
        if !positions.is_empty() {
            self.hashed_settings.insert(Parent::POSITIONS_KEY.to_owned(), positions.to_string());
            self.hash = hash_settings(&self.hashed_settings);
        }
        Self { positions, ..self }
    }

    /// The plan of a run that began where the one with the hashed `settings` did.
    pub fn with_start_in(self, settings: &BTreeMap<String, String>) -> Self {
        match Parent::from_settings(settings) {
            Some(parent) => self.with_parent(parent).with_positions(Parent::positions_in(settings)),
            None => self,
        }
    }

    /// How the weights are initialized if there is no parent.
    pub fn initialization(&self) -> model::Initialization {
        model::Initialization { seed: self.seed, embedding_scale: self.optim.embedding_scale() }
    }

    /// The training sequences of `dataset`, in the order of this plan.
    pub fn loader(&self, dataset: Arc<Dataset>) -> Result<Loader, DataError> {
        let Config { seq_len, batch_sequences, .. } = self.train;
        let loader = Loader::new(dataset, self.seed, seq_len, batch_sequences)?;
        let loader = loader.continuing(&self.positions);
        Ok(match self.parent {
            Some(parent) => loader.starting_at(parent.step, parent.next_sequence),
            None => loader,
        })
    }

    /// The steps of this run until `train.stop_after`, without those of its parents.
    pub fn own_steps(&self) -> u64 {
        self.train.stop_after.saturating_sub(self.parent.map_or(0, |parent| parent.step))
    }

    /// Position of the first sequence that is read after `steps` steps, in the keyed order of all
    /// epochs.
    pub fn next_sequence(&self, steps: u64) -> u64 {
        let (before, first) = self.parent.map_or((0, 0), |p| (p.step, p.next_sequence));
        let own = steps.saturating_sub(before);
        first.saturating_add(own.saturating_mul(self.train.batch_sequences as u64))
    }

    /// The sequences of this length that have been read of each dataset after `steps` steps, those
    /// of earlier stages included.
    pub fn sequences_read(&self, dataset: &Dataset, steps: u64) -> Vec<u64> {
        let mixture = MixtureIdentity::new(dataset);
        let seq_len = self.train.seq_len;
        let read = self.positions.after(&mixture, self.seed, seq_len, self.next_sequence(steps));
        read.sequences(&mixture, seq_len)
    }

    /// The learning rates of its own steps until `train.stop_after`, if there are any.
    pub fn rates(&self) -> Option<optim::Rates> {
        let first = self.parent.map_or(0, |parent| parent.step);
        self.optim.rates(first..self.train.stop_after, self.train.steps)
    }

    /// Tokens trained on in `steps` steps, those of parents included.
    pub fn tokens(&self, steps: u64) -> u64 {
        let (before, tokens) = self.parent.map_or((0, 0), |p| (p.step, p.tokens));
        tokens.saturating_add(steps.saturating_sub(before).saturating_mul(self.tokens_per_step))
    }

    /// The job's demands on ranks, for memory and time predictions.
    pub fn job_shape(&self) -> parallel::JobShape {
        let train = &self.train;
        parallel::JobShape {
            dims: self.dims,
            batch_sequences: train.batch_sequences,
            accumulation_steps: train.accumulation_steps,
            micro_batch_sequences: train.micro_batch_sequences,
            seq_len: train.seq_len,
            shards: self.parallel.shards,
            zero: self.parallel.zero,
            activation_mode: if self.recompute {
                model::ActivationMode::Recomputed
            } else {
                model::ActivationMode::Stored
            },
            precision: self.precision,
            optimizer: self.optim.kind,
            is_private: self.privacy.is_on(),
            host_state: parallel::HostState::CheckpointCopy,
            pipeline_slack: self.pipeline_slack,
            uses_nccl: self.parallel.device_link != neuroshard_collective::DeviceTransport::Host,
        }
    }

    /// Whether the weight `name` has second moments. Muon's matrices have none.
    pub fn has_second_moments(&self, name: &str) -> bool {
        self.optim.kind != optim::InnerOptimizer::Muon || !model::is_block_matrix(name)
    }

    /// Whether the job with the settings `then` has the same optimizer.
    pub(crate) fn has_optimizer_of(&self, then: &BTreeMap<String, String>) -> bool {
        then.get(OPTIMIZER) == self.hashed_settings.get(OPTIMIZER)
    }

    /// Describes each setting in which the job with these settings and hash differs from this one.
    /// Empty if it is the same job.
    pub fn differences(&self, then: &BTreeMap<String, String>, hash: Hash) -> Vec<String> {
        let mut differences = differing_settings(then, &self.hashed_settings);
        if differences.is_empty() && hash != hash_settings(then) {
            differences.push("the plan's hash differs from its text".into());
        }
        differences
    }
}

impl PlanSections<'_> {
    fn check_grid_heads(&self, errors: &mut ValidationErrors) {
        let head_dim = self.model.dims().map_or(0, |dims| dims.head_dim);
        let Some(most) = self.numerics.profile.group_len() else { return };
        let name = self.numerics.profile.name();
        errors.require(
            head_dim <= most,
            "model.head_dim",
            format!("{name} supports at most {most}; use more heads, or numerics.profile=f32"),
        );
    }

    fn check_lora(&self, errors: &mut ValidationErrors) {
        if self.model.lora_rank.unwrap_or(0) > 0 {
            if let Some(factor) = self.optim.lora_a_lr_factor.filter(|it| !(0.0..=1.0).contains(it))
            {
                errors.push("optim.lora_a_lr_factor", format!("{factor} is not between 0 and 1"));
            }
            let is_adamw = self.optim.kind == optim::InnerOptimizer::AdamW;
            errors.require(is_adamw, "optim.kind", "LoRA adapters are trained with \"adamw\"");
        } else if self.optim.lora_a_lr_factor.is_some() {
            errors.push("optim.lora_a_lr_factor", "has no effect without model.lora_rank");
        }
    }

    fn check_accumulation(&self, errors: &mut ValidationErrors) {
        let Config { batch_sequences: batch, accumulation_steps: steps, .. } = *self.train;
        let key = "train.accumulation_steps";
        let reason = format!("{steps} does not divide the batch of {batch} sequences");
        errors.require(batch.is_multiple_of(steps), key, reason);
        let reason = "a private step samples its whole batch at once; leave this key out";
        errors.require(steps == 1 || !self.privacy.is_on(), key, reason);
    }

    /// Checks every setting that a plan depends on.
    pub fn validate(&self) -> Result<(), ValidationErrors> {
        let train = self.train;
        let mut errors = ValidationErrors::new();
        errors.require(train.steps >= 1, "train.steps", "0 steps train nothing; give at least 1");
        let tokens = "give 1 to 1e15 and no train.steps; in a finished genesis file, \
                      give train.steps";
        errors.require(train.tokens.is_none(), "train.tokens", tokens);
        errors.require(train.steps < MAX_STEPS, "train.steps", format!("at most {MAX_STEPS}"));
        errors.require_within("train.seq_len", train.seq_len, 1..=MAX_EXTENT);
        self.check_grid_heads(&mut errors);
        self.check_lora(&mut errors);
        let batch = train.batch_sequences;
        errors.require_within("train.batch_sequences", batch, 1..=MAX_EXTENT);
        self.check_accumulation(&mut errors);
        let deviations = train.guard_deviations;
        errors.require(
            deviations >= 0.0 && deviations.is_finite(),
            "train.guard_deviations",
            format!("{deviations} is not a finite number >= 0 (0: off)"),
        );
        errors.require(!self.run.dir.as_os_str().is_empty(), "run.dir", "name a directory");
        let layers = self.model.dims().map_or(usize::MAX, |dims| dims.layers);
        errors.merge(self.parallel.validate(train.sub_batch_sequences(), layers));
        if let Some(dims) = errors.merge(self.model.dims())
            && parameters(&dims) > MAX_PARAMETERS
        {
            errors.push("model.width", format!("{} parameters are too many", parameters(&dims)));
        }
        errors.merge(self.optim.validate(train.steps));
        errors.merge(self.privacy.validate(train));
        errors.into_result()
    }
}

/// Weights of a model of any valid dimensions, roughly; cannot overflow.
fn parameters(dims: &Dims) -> u128 {
    let [c, f, v, layers] = [dims.width, dims.ffn, dims.vocab, dims.layers].map(|x| x as u128);
    let heads = (dims.heads + 2 * dims.kv_heads) as u128 * dims.head_dim as u128;
    2 * v * c + layers * c * (2 * heads + 3 * f)
}

/// The key of the optimizer. AdamW is left out.
const OPTIMIZER: &str = "optim.kind";
/// A larger step count is treated as a typo. Checkpoints count in f64.
pub const MAX_STEPS: u64 = 1 << 40;
/// More weights than any machine holds.
const MAX_PARAMETERS: u128 = 1 << 44;
/// Longer sequences and larger batches are treated as typos.
const MAX_EXTENT: usize = 1 << 20;
/// The default micro-batch size, in sequences.
const MICRO_BATCH_SEQUENCES: usize = 4;
/// Larger micro-batches only cost memory on a CPU.
const MICRO_BATCH_TOKENS: usize = 2048;
/// The default micro-batch for tensor cores, in tokens, if that is larger.
const GPU_MICRO_BATCH_TOKENS: usize = 16_384;

/// The default micro-batch size on CPUs, in sequences of `seq_len` tokens.
pub fn default_micro_batch(seq_len: usize) -> usize {
    (MICRO_BATCH_TOKENS / seq_len.max(1)).clamp(1, MICRO_BATCH_SEQUENCES)
}

/// The same for GPUs. In the bf16 profile it is part of the job.
pub fn gpu_micro_batch(seq_len: usize) -> usize {
    (GPU_MICRO_BATCH_TOKENS / seq_len.max(1)).max(MICRO_BATCH_SEQUENCES)
}
