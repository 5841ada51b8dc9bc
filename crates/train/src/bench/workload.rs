//! The steps that are timed: of the real trainer and the real decoder, on random tokens.

use std::sync::Arc;

use half::bf16;
use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::rng::{Address, Purpose};
use neuroshard_data::Batch;
use neuroshard_kernels::ops::{Kernels, Profile};
use neuroshard_kernels::tensor::{DType, ViewMut};
use neuroshard_model::{Dims, KvCache, ModelError, NewTokens, PackedModel, UnpackedWeight};

use super::profiler::{Profiler, StepTimes, Timing};
use crate::parallel::Mesh;
use crate::{Error, Plan, StopReasons, Trainer};

/// Steps that all do the same amount of work.
pub trait Workload {
    /// What a step is, in words. The times of two workloads are comparable only if it is the same.
    fn describe(&self) -> String;

    fn precision(&self) -> Profile;

    /// The tokens that a step computes.
    fn tokens(&self) -> usize;

    /// Takes a step with `kernels`, which are on the workload's device.
    fn step(&mut self, kernels: &Arc<dyn Kernels>, timing: Timing) -> Result<StepTimes, Error>;

    /// A hash of the last step's results, if all steps must have the same.
    fn result(&self) -> Option<Hash> {
        None
    }
}

/// Optimizer steps of the whole model.
#[derive(Debug)]
pub struct Training {
    profiler: Arc<Profiler>,
    trainer: Trainer,
}

impl Training {
    /// A trainer with random weights. See [`Trainer::cache_weights`] for `weight_cache_bytes`.
    pub fn new(
        device: &Arc<dyn Kernels>,
        plan: &Plan,
        weight_cache_bytes: u64,
    ) -> Result<Self, Error> {
        Self::on_mesh(device, plan, &Mesh::single(plan.parallel.shards), weight_cache_bytes)
    }

    /// This rank's trainer in a `mesh` of one stage. Collective, like its steps.
    pub(super) fn on_mesh(
        device: &Arc<dyn Kernels>,
        plan: &Plan,
        mesh: &Mesh,
        weight_cache_bytes: u64,
    ) -> Result<Self, Error> {
        let mut plan = plan.clone();
        // The schedule must outlast any measurement.
        plan.train.steps = u32::MAX.into();
        if let Some(lora) = &mut plan.dims.lora {
            lora.base = None;
        }
        let profiler = Arc::new(Profiler::new(device));
        let mut trainer = Trainer::new(profiler.clone(), &plan, mesh, 0..plan.dims.layers)?;
        trainer.cache_weights(weight_cache_bytes)?;
        Ok(Self { profiler, trainer })
    }
}

impl Workload for Training {
    fn describe(&self) -> String {
        let Plan { dims, train, optim, .. } = self.trainer.plan();
        format!(
            "{} on {} x {} tokens in micro-batches of {}, {}",
            format!("{:?}", optim.kind).to_lowercase(),
            train.batch_sequences,
            train.seq_len,
            train.micro_batch_sequences,
            describe_model(dims)
        )
    }

    fn precision(&self) -> Profile {
        self.trainer.plan().precision
    }

    fn tokens(&self) -> usize {
        self.trainer.plan().tokens_per_step as usize
    }

    fn step(&mut self, kernels: &Arc<dyn Kernels>, timing: Timing) -> Result<StepTimes, Error> {
        // A model would learn one batch by heart, and its gradients would vanish.
        let Plan { dims, train, .. } = self.trainer.plan();
        let tokens = random_tokens(dims, self.trainer.steps_done(), self.tokens() + 1);
        let sub_batches = train.accumulation_steps as u64;
        let sub_batch_len = train.sub_batch_sequences() * train.seq_len;
        let first = self.trainer.sequences().start * train.seq_len;
        let len = self.trainer.sequences().len() * train.seq_len;
        let read = |nth: u64| {
            let tokens = &tokens[nth as usize * sub_batch_len + first..][..=len];
            Ok(Batch { inputs: tokens[..len].into(), targets: tokens[1..].into() })
        };
        let step =
            || self.trainer.accumulated_step(sub_batches, &read, StopReasons::NONE).map(drop);
        self.profiler.time_step(kernels, timing, step)
    }
}

/// The next few tokens of some sequences, each time after the same prompt.
#[derive(Debug)]
pub struct Decoding {
    profiler: Profiler,
    dims: Dims,
    /// With the kernels that have packed it, since their parameters decide its layout.
    model: Option<(Arc<dyn Kernels>, PackedModel)>,
    prompt: KvCache,
    sequences: usize,
    logits: Vec<f32>,
}

impl Decoding {
    /// A model with arbitrary weights, which has read a prompt of `prompt_tokens`.
    pub fn new(
        device: &Arc<dyn Kernels>,
        dims: Dims,
        sequences: usize,
        prompt_tokens: usize,
    ) -> Result<Self, Error> {
        let kernels = device.as_ref();
        let model = arbitrary_model(kernels, dims, prompt_tokens)?;
        let mut prompt = KvCache::new(kernels, &model, prompt_tokens + DECODED_TOKENS)?;
        let tokens = &random_tokens(&dims, 0, prompt_tokens);
        let logits = model.append(kernels, &mut [NewTokens { sequence: &mut prompt, tokens }])?;
        let model = Some((device.clone(), model));
        Ok(Self { profiler: Profiler::new(device), dims, model, prompt, sequences, logits })
    }
}

impl Workload for Decoding {
    fn describe(&self) -> String {
        let Self { sequences, prompt, dims, .. } = self;
        let model = describe_model(dims);
        format!(
            "decoding {sequences} x {DECODED_TOKENS} tokens after {}, {model}",
            prompt.position()
        )
    }

    fn precision(&self) -> Profile {
        Profile::Grid
    }

    fn tokens(&self) -> usize {
        self.sequences * DECODED_TOKENS
    }

    fn step(&mut self, kernels: &Arc<dyn Kernels>, timing: Timing) -> Result<StepTimes, Error> {
        // Another model is freed first, because two may not fit.
        let model = match self.model.take().filter(|(packer, _)| Arc::ptr_eq(packer, kernels)) {
            Some((_, model)) => model,
            None => arbitrary_model(kernels.as_ref(), self.dims, self.prompt.position())?,
        };
        let (_, model) = self.model.insert((kernels.clone(), model));
        let copies = (0..self.sequences).map(|_| self.prompt.duplicate(kernels.as_ref()));
        let mut caches = copies.collect::<Result<Vec<_>, _>>()?;
        let tokens = random_tokens(&self.dims, 1, self.sequences * DECODED_TOKENS);
        self.profiler.time_step(kernels, timing, || {
            for tokens in tokens.chunks(self.sequences) {
                let new = caches.iter_mut().zip(tokens.chunks(1));
                let new = new.map(|(sequence, tokens)| NewTokens { sequence, tokens });
                self.logits = model.append(&self.profiler, &mut Vec::from_iter(new))?;
            }
            Ok(())
        })
    }

    fn result(&self) -> Option<Hash> {
        Some(Hash::digest(Domain::Bench, bytemuck::cast_slice(&self.logits)))
    }
}

/// A model whose weights cost almost nothing to make: they repeat one random table.
fn arbitrary_model(
    kernels: &dyn Kernels,
    dims: Dims,
    prompt_tokens: usize,
) -> Result<PackedModel, ModelError> {
    let number = |index| Address { seed: 0, purpose: Purpose::Sampling, step: 0, index };
    let table = Vec::from_iter((0..TABLE_LEN).map(|index| 0.05 * number(index).normal_f32()));
    let rounded = Vec::from_iter(table.iter().copied().map(bf16::from_f32));
    let read = |first: usize, rows: ViewMut<'_>| {
        let first = first * rows.shape().last().unwrap_or(&0);
        match rows.dtype() {
            DType::Bf16 => repeat(rows.host().unwrap_or_default(), &rounded, first),
            _ => repeat(rows.host().unwrap_or_default(), &table, first),
        }
        Ok(())
    };
    let positions = prompt_tokens + DECODED_TOKENS;
    let open = &mut |_: &str, _: &[usize]| Ok(UnpackedWeight::Rows(Box::new(read)));
    PackedModel::load(kernels, dims, Profile::Grid, positions, open)
}

/// Fills `values` with repetitions of `table`, from element `first` of these on.
fn repeat<T: Copy>(values: &mut [T], table: &[T], first: usize) {
    let (front, back) = table.split_at(first % table.len());
    let table = [back, front].concat();
    for chunk in values.chunks_mut(table.len()) {
        chunk.copy_from_slice(&table[..chunk.len()]);
    }
}

/// As in text, a few tokens are frequent.
fn random_tokens(dims: &Dims, step: u64, len: usize) -> Vec<u32> {
    let token = |index| {
        let x = Address { seed: 0, purpose: Purpose::Sampling, step, index }.uniform_f64();
        (x * x * x * dims.vocab as f64) as u32
    };
    (0..len as u64).map(token).collect()
}

fn describe_model(dims: &Dims) -> String {
    let adapter = dims.lora.map_or(String::new(), |lora| format!(", LoRA of rank {}", lora.rank));
    let Dims { layers, width, heads, kv_heads, ffn, vocab, .. } = dims;
    let sizes = format!("{heads}/{kv_heads} heads, ffn {ffn}, vocabulary {vocab}");
    format!("{layers} layers of width {width}, {sizes}{adapter}")
}

/// Of each sequence, in a step. A single token of a small model is too short to time.
const DECODED_TOKENS: usize = 8;
/// A prime, so that the rows of a weight differ.
const TABLE_LEN: u64 = 4099;
