//! Short runs of whole models, whose hashes and speed `neuroshard doctor --gpu` reports.

use std::sync::Arc;
use std::time::Instant;

use neuroshard_base::crypto::{Domain, Hasher};
use neuroshard_base::rng::{Address, Purpose};
use neuroshard_data::{Batch, DOCUMENT_START};
use neuroshard_kernels::ops::Kernels;
use neuroshard_kernels::ops::Profile;
use neuroshard_model as model;
use neuroshard_model::{DecodingBatch, DecodingRequest, PackedModel};
use neuroshard_train as train;
use neuroshard_train::parallel::Mesh;
use neuroshard_train::{Plan, StopReasons, Trainer};
use serde::{Deserialize, Serialize};

use super::worker::TaskError;
use crate::config::RunConfig;
use crate::job::{Error, GenerateOptions, free_bytes, place_layers, plan_without_data};

/// A computation in `grid` that `train` on the built-in stories leaves out. Its result is a hash.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Workload {
    pub kind: WorkloadKind,
    pub size: WorkloadSize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkloadKind {
    /// Steps with AdamW, on sequences that hold documents of many lengths. The hash covers the
    /// weights and the optimizer state.
    PackedDocuments,
    /// A batch of completions. The hash covers their tokens and log-probabilities.
    Decoding,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkloadSize {
    /// One narrow layer, which even an emulated GPU finishes in seconds.
    OneLayer,
    /// The preset `tiny`, whose launches have enough blocks to expose races between them.
    Tiny,
}

/// The speed of training steps.
#[derive(Debug, Serialize, Deserialize)]
pub struct MeasuredSpeed {
    /// The median duration of a step.
    pub step_s: f64,
    pub tokens_per_s: f64,
    /// Of matmuls and causal attention.
    pub flops_per_s: f64,
    pub micro_batch_sequences: usize,
}

impl Workload {
    /// Runs it on `kernels`, announces each step to `begin`, and returns its hash.
    pub fn run(
        self,
        kernels: Arc<dyn Kernels>,
        begin: &dyn Fn(String),
    ) -> Result<String, TaskError> {
        let settings = format!("{} optim.kind=adamw", self.size.settings(1));
        let plan = plan(Profile::Grid, &settings)?;
        let mut trainer = new_trainer(kernels, &plan, begin)?;
        if self.kind == WorkloadKind::Decoding {
            let model = trainer.model().map_err(Error::from)?;
            let no_memory = || TaskError::Interrupted(NO_MEMORY.to_owned());
            let hash = decode(trainer.kernels(), model.ok_or_else(no_memory)?, &plan, begin);
            return hash.map_err(|error| TaskError::from_cause(&error));
        }
        take_steps(&mut trainer, packed_batch, begin)?;
        Ok(trainer.state_hash().map_err(Error::from)?.to_string())
    }
}

impl WorkloadSize {
    /// The settings of a run that has the same result on one device and on this many `ranks`. From
    /// its second step on, launches run as CUDA graphs.
    pub fn settings(self, ranks: usize) -> String {
        let (size, batch) = match self {
            Self::OneLayer => (ONE_LAYER, ranks),
            Self::Tiny => (TINY, ranks * 4usize.div_ceil(ranks)),
        };
        format!("{size} train.batch_sequences={batch} parallel.shards={ranks}")
    }
}

/// Times training steps of [`SPEED_PRESET`] on a GPU, with the largest micro-batch that fits.
pub fn measure_speed(
    kernels: Arc<dyn Kernels>,
    profile: Profile,
    begin: &dyn Fn(String),
) -> Result<MeasuredSpeed, TaskError> {
    let mut plan = speed_plan(profile, 1)?;
    for sequences in [2, 4, 8, 16] {
        let larger = speed_plan(profile, sequences)?;
        if place_layers(&larger, &Mesh::single(1), kernels.as_ref()).is_err() {
            break;
        }
        plan = larger;
    }
    let mut trainer = new_trainer(kernels, &plan, begin)?;
    let mut seconds = take_steps(&mut trainer, batch, begin)?;
    // The first steps load kernels and capture graphs.
    let timed = &mut seconds[2..];
    timed.sort_by(f64::total_cmp);
    let step_s = timed[timed.len() / 2];
    let tokens_per_s = plan.tokens_per_step as f64 / step_s;
    Ok(MeasuredSpeed {
        step_s,
        tokens_per_s,
        flops_per_s: tokens_per_s * plan.dims.flops_per_token_strict(plan.train.seq_len) as f64,
        micro_batch_sequences: plan.train.micro_batch_sequences,
    })
}

/// The run that [`measure_speed`] times.
pub fn speed_plan(profile: Profile, micro_batch_sequences: usize) -> Result<Plan, Error> {
    let settings = format!(
        "model.preset={SPEED_PRESET} optim.kind=muon train.steps=7 train.seq_len=2048 \
         parallel.shards=1 train.batch_sequences=32 \
         train.micro_batch_sequences={micro_batch_sequences}"
    );
    plan(profile, &settings)
}

fn plan(profile: Profile, settings: &str) -> Result<Plan, Error> {
    let settings = format!("numerics.profile={} optim.warmup_steps=1 {settings}", profile.name());
    let settings = Vec::from_iter(settings.split_whitespace().map(str::to_owned));
    plan_without_data(&RunConfig::from_text("doctor", "", &settings)?)
}

/// A trainer that uses the device's memory as that of a run does.
fn new_trainer(
    kernels: Arc<dyn Kernels>,
    plan: &Plan,
    begin: &dyn Fn(String),
) -> Result<Trainer, TaskError> {
    begin("creating the model".to_owned());
    let mesh = Mesh::single(1);
    let placement = place_layers(plan, &mesh, kernels.as_ref())
        .map_err(|_| TaskError::Interrupted(NO_MEMORY.to_owned()))?;
    let mut trainer =
        Trainer::new(kernels, plan, &mesh, 0..plan.dims.layers).map_err(Error::from)?;
    trainer.cache_weights(placement.weight_cache[0]).map_err(Error::from)?;
    Ok(trainer)
}

/// Takes all steps of the trainer's plan, and returns their durations in seconds.
fn take_steps(
    trainer: &mut Trainer,
    batch: fn(&Plan, u64) -> Batch,
    begin: &dyn Fn(String),
) -> Result<Vec<f64>, Error> {
    let mut seconds = Vec::new();
    for step in 1..=trainer.plan().train.steps {
        begin(format!("training step {step}"));
        let batch = batch(trainer.plan(), step);
        let start = Instant::now();
        trainer.step(&batch, StopReasons::NONE)?;
        trainer.kernels().synchronize().map_err(train::Error::from)?;
        seconds.push(start.elapsed().as_secs_f64());
    }
    Ok(seconds)
}

fn batch(plan: &Plan, step: u64) -> Batch {
    let len = plan.tokens_per_step as usize;
    let tokens = random_tokens(plan, step, len + 1);
    Batch { inputs: tokens[..len].to_vec(), targets: tokens[1..].to_vec() }
}

/// The lengths of its documents triple from one token up, and move with the step.
fn packed_batch(plan: &Plan, step: u64) -> Batch {
    let mut batch = batch(plan, step);
    let mut start = step as usize;
    for power in (0..6).cycle() {
        let Some(token) = batch.inputs.get_mut(start) else { break };
        *token |= DOCUMENT_START;
        start += 3usize.pow(power);
    }
    batch
}

/// As in text, a few tokens are frequent.
fn random_tokens(plan: &Plan, step: u64, len: usize) -> Vec<u32> {
    let token = |index| {
        let x = Address { seed: 0, purpose: Purpose::Sampling, step, index }.uniform_f64();
        (x * x * x * plan.dims.vocab as f64) as u32
    };
    (0..len as u64).map(token).collect()
}

/// Continues three prompts of different lengths in one batch, and hashes the completions.
fn decode(
    kernels: &dyn Kernels,
    model: model::NeuroLlm,
    plan: &Plan,
    begin: &dyn Fn(String),
) -> Result<String, model::ModelError> {
    let seq_len = plan.train.seq_len;
    let model = PackedModel::new(kernels, model)?;
    let mut batch = DecodingBatch::new(kernels, &model, &[], free_bytes(kernels));
    for (index, len) in [1, seq_len / 4 - 1, seq_len * 3 / 4].into_iter().enumerate() {
        let options = GenerateOptions { max_tokens: seq_len / 8, ..Default::default() };
        let request = options.request(random_tokens(plan, index as u64, len));
        batch.add(index, DecodingRequest { logprobs: Some(1), ..request })?;
    }
    let mut completions = [const { Vec::new() }; 3];
    while !batch.is_empty() {
        begin("a decoding step".to_owned());
        batch.step()?;
        for (index, scores) in batch.take_logprobs() {
            completions[index].extend(scores.token.to_le_bytes());
            completions[index].extend(scores.logprob.to_le_bytes());
        }
    }
    let mut hasher = Hasher::new(Domain::Bench);
    hasher.update(&completions.concat());
    Ok(hasher.finish().to_string())
}

const ONE_LAYER: &str = "model.width=24 model.layers=1 model.heads=1 model.kv_heads=1 \
                         model.head_dim=64 model.ffn=24 model.vocab=264 train.seq_len=24 \
                         train.micro_batch_sequences=1 train.steps=3 train.eval_sequences=0";
const TINY: &str =
    "model.preset=tiny train.seq_len=512 train.micro_batch_sequences=2 train.steps=4";
/// The model whose speed is measured.
pub const SPEED_PRESET: &str = "125m";
const NO_MEMORY: &str = "too little memory is free for this model";
