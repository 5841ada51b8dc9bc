//! Which machines serve which layers. Every hop delays every token, so as few as possible do.

use std::ops::Range;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::naming::named;
use neuroshard_kernels::ops::Profile;
use neuroshard_model::{BlockParams, Dims, KvCache};
use neuroshard_run::job::Error;

use crate::network::{Candidate, MIN_MACHINE_BYTES, NETWORK_BYTES};

/// A machine and its layers.
type Stage = (Candidate, Range<usize>);

/// The memory for serving a model, in bytes. Weights count as f32, which is an upper bound.
pub(super) struct ServingCosts {
    layers: usize,
    /// The weights and the KV cache of one layer.
    layer: u64,
    /// The activations of a prefill, on every stage.
    scratch: u64,
    /// The embedding and the packed head, on the leader.
    ends: u64,
}

impl ServingCosts {
    /// With a KV cache for `tokens` tokens.
    pub fn new(dims: &Dims, precision: Profile, tokens: usize) -> Self {
        let shapes = BlockParams::shapes(dims).into_vec();
        let weights: usize = shapes.iter().map(|shape| shape.iter().product::<usize>()).sum();
        let element = precision.activation_dtype().size_bytes();
        let stream = dims.width * precision.stream_dtype().size_bytes();
        let row = (3 * dims.ffn + 5 * dims.width) * element + 3 * stream;
        Self {
            layers: dims.layers,
            layer: 4 * weights as u64 + KvCache::layer_bytes(dims, precision, tokens) as u64,
            scratch: (PREFILL_ROWS * row) as u64,
            ends: (8 * dims.vocab * dims.width) as u64,
        }
    }

    pub fn check_leader(&self, budget: u64) -> Result<(), Error> {
        let needed = self.ends + self.scratch;
        if budget < needed {
            let reason =
                format!("the embedding and the head need {} MiB on this machine", mib(needed));
            return Err(Error::invalid(&named("memory_bytes"), reason));
        }
        Ok(())
    }

    /// The stages, starting with the leader, which is the first of `machines`. Those of the
    /// `previous` formation keep their positions, and the largest spares fill the gaps. `None` if
    /// the model does not fit.
    pub fn place(&self, machines: &[Candidate], previous: &[PeerId]) -> Option<Vec<Stage>> {
        let (leader, others) = machines.split_first()?;
        let mut spares = Vec::from_iter(
            others.iter().filter(|it| !previous.contains(&it.id) && self.capacity(1, it) > 0),
        );
        spares.sort_by_key(|machine| machine.offer.budget.bytes);
        let mut placed = vec![leader];
        let mut positions = previous.iter().skip(1);
        while self.total_capacity(placed.iter().copied()) < self.layers {
            match positions.next() {
                Some(id) => {
                    placed.extend(others.iter().find(|it| it.id == *id).or_else(|| spares.pop()))
                }
                None => placed.push(spares.pop()?),
            }
        }
        // Decoding is bound by reading the weights, so equal bytes balance the stages. A token
        // reads the whole head, but only one row of the embedding.
        let mut counts = vec![0; placed.len()];
        for _ in 0..self.layers {
            let open = (0..placed.len())
                .filter(|&stage| counts[stage] < self.capacity(stage, placed[stage]));
            let bytes = |&stage: &usize| {
                counts[stage] as u64 * self.layer + if stage == 0 { self.ends / 2 } else { 0 }
            };
            let stage = open.min_by_key(bytes)?;
            counts[stage] += 1;
        }
        let mut end = 0;
        let stages = placed.into_iter().zip(counts).map(|(machine, count)| {
            end += count;
            (machine.clone(), end - count..end)
        });
        Some(stages.collect())
    }

    /// Which machine has which layers, or what the pool waits for.
    pub fn describe(&self, machines: &[Candidate], stages: Option<&[Stage]>) -> String {
        let Some(stages) = stages else {
            let missing = self.layers.saturating_sub(self.total_capacity(machines.iter()));
            return format!(
                "waiting: {missing} of {} layers do not fit; they need a machine with {} MiB, or \
                 several smaller ones",
                self.layers,
                mib(missing as u64 * self.layer + self.scratch)
            );
        };
        let describe = |(Candidate { offer, .. }, layers): &Stage| match layers.len() {
            0 => format!("{} has no layer", offer.name),
            1 => format!("{} has layer {}", offer.name, layers.start),
            _ => format!("{} has layers {}-{}", offer.name, layers.start, layers.end - 1),
        };
        Vec::from_iter(stages.iter().map(describe)).join(", ")
    }

    /// The layers that fit on a machine as this stage.
    fn capacity(&self, stage: usize, machine: &Candidate) -> usize {
        let fixed = self.scratch + if stage == 0 { self.ends } else { 0 };
        ((machine.offer.budget.bytes.saturating_sub(fixed) / self.layer) as usize).min(self.layers)
    }

    fn total_capacity<'a>(&self, machines: impl Iterator<Item = &'a Candidate>) -> usize {
        machines.enumerate().map(|(stage, machine)| self.capacity(stage, machine)).sum()
    }
}

/// What `--memory` must be for a budget of `bytes`.
fn mib(bytes: u64) -> u64 {
    (bytes + NETWORK_BYTES).max(MIN_MACHINE_BYTES).div_ceil(1 << 20)
}

/// The most rows of a batch.
const PREFILL_ROWS: usize = 1024;
