//! Assigns layers to pipeline stages: the fastest split that fits the memory of every rank.
//!
//! A stage is a contiguous range of blocks; the first also has the embedding, the last the final
//! norm and LM head. The goal is to minimize the time of the slowest stage. All blocks cost the
//! same, so it is optimal to add each greedily to the stage that is then fastest. Ties go to the
//! earlier stage.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

use neuroshard_model::{ActivationMode, CachedLayers, WeightSizes};
use serde::Serialize;

use super::activations::JobActivations;
use super::budget::MemoryBudget;
use super::memory::{HostState, JobShape, RankMemory, RankPosition};
use super::mesh::{MeshError, data_parallel_size};
use super::remedy::{self, DoesNotFit};

/// A job and its ranks.
#[derive(Clone, Debug, PartialEq)]
pub struct PlacementInput {
    pub job: JobShape,
    /// Number of stages. It divides the number of ranks.
    pub stages: usize,
    /// Memory that each rank may use, by world rank.
    pub budgets: Vec<MemoryBudget>,
    /// The speed of each stage, in any unit. Empty if they are equal.
    pub speeds: Vec<f64>,
}

/// The layers of each stage, and the memory that its ranks need.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Placement {
    /// The range of blocks of each stage.
    pub stages: Vec<Range<usize>>,
    /// Number of ranks that share a stage.
    #[serde(rename = "data_ranks")]
    pub dp_size: usize,
    /// What a rank of each stage needs.
    pub memory: Vec<RankMemory>,
    /// The smallest memory among the ranks of each stage.
    pub available: Vec<MemoryBudget>,
    /// For each stage, the bytes of spare GPU memory in which a rank keeps weights that it has
    /// rounded to the grid. They come on top of [`Self::memory`], and only make a step faster.
    pub weight_cache: Vec<u64>,
    /// The same on all ranks.
    pub save_mode: SaveMode,
}

/// How a run writes its checkpoints. The files are the same either way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SaveMode {
    /// From a copy of the state, while training continues.
    Background,
    /// From the state itself, while training pauses.
    Synchronous,
}

impl Placement {
    /// Whether these ranks have memory for steps on several batches. However many there are, their
    /// sum needs one more copy of the gradients.
    pub fn fits_accumulation(&self) -> bool {
        let mut stages = self.memory.iter().zip(&self.available);
        stages.all(|(memory, budget)| budget.fits(&with_accumulation(*memory)))
    }
}

fn with_accumulation(memory: RankMemory) -> RankMemory {
    RankMemory { gradients: memory.gradients.saturating_mul(2), ..memory }
}

/// Assigns the layers of `input` to its stages. If they do not fit, the error suggests fixes.
pub fn place(input: &PlacementInput) -> Result<Placement, DoesNotFit> {
    input.fitting().ok_or_else(|| remedy::explain(input))
}

impl PlacementInput {
    /// A job for ranks with these `budgets`, in `stages` stages. An error if the numbers do not
    /// match.
    pub fn new(
        job: JobShape,
        stages: usize,
        budgets: Vec<impl Into<MemoryBudget>>,
    ) -> Result<Self, MeshError> {
        if !(1..=job.dims.layers).contains(&stages) {
            return Err(MeshError::Stages(stages, job.dims.layers));
        }
        data_parallel_size(budgets.len(), stages, job.shards)?;
        let budgets = budgets.into_iter().map(Into::into).collect();
        Ok(Self { job, stages, budgets, speeds: Vec::new() })
    }

    /// Gives up the checkpoint copy if the job does not fit with it.
    pub fn with_save_mode_that_fits(mut self) -> Self {
        if self.job.host_state == HostState::CheckpointCopy && self.fitting().is_none() {
            self.job.host_state = HostState::NoCheckpointCopy;
        }
        self
    }

    pub(super) fn save_mode(&self) -> SaveMode {
        if self.job.host_state == HostState::NoCheckpointCopy {
            SaveMode::Synchronous
        } else {
            SaveMode::Background
        }
    }

    /// Whether some split of the layers fits the budgets.
    pub fn fits(&self) -> bool {
        self.fitting().is_some()
    }

    /// Number of ranks that share a stage.
    pub fn dp_size(&self) -> usize {
        self.budgets.len() / self.stages
    }

    /// The position of the ranks of `stage` if it has `layers` blocks.
    pub(super) fn position_of(&self, stage: usize, layers: usize) -> RankPosition {
        RankPosition { stages: self.stages, stage, layers, dp_size: self.dp_size() }
    }

    /// The smallest memory among the ranks of each stage.
    pub(super) fn available(&self) -> Vec<MemoryBudget> {
        self.budgets.chunks(self.dp_size()).map(MemoryBudget::smallest).collect()
    }

    /// The fastest split that fits.
    pub(super) fn fitting(&self) -> Option<Placement> {
        self.fitting_with(|memory| memory)
    }

    /// The fastest split that also [fits accumulation](Placement::fits_accumulation).
    pub(super) fn fitting_accumulation(&self) -> Option<Placement> {
        self.fitting_with(with_accumulation)
    }

    fn fitting_with(&self, need: fn(RankMemory) -> RankMemory) -> Option<Placement> {
        let available = self.available();
        let most = self.job.dims.layers + 1 - self.stages;
        let sizes = JobActivations::new(&self.job);
        let fits = |stage: usize, layers: usize| {
            let memory =
                RankMemory::predict_with(&self.job, &self.position_of(stage, layers), &sizes);
            available[stage].fits(&need(memory))
        };
        let caps: Vec<usize> = (0..self.stages)
            .map(|stage| {
                // Memory grows with the number of layers, so a binary search finds the largest
                // number that fits.
                let mut fitting = 0;
                let mut too_many = most + 1;
                while fitting + 1 < too_many {
                    let half = usize::midpoint(fitting, too_many);
                    if fits(stage, half) { fitting = half } else { too_many = half }
                }
                fitting
            })
            .collect();
        Some(self.placed(&self.balanced(&caps)?, available, &sizes))
    }

    /// The fastest split, even if it does not fit.
    pub(super) fn unbounded(&self) -> Option<Placement> {
        let caps = vec![self.job.dims.layers; self.stages];
        Some(self.placed(&self.balanced(&caps)?, self.available(), &JobActivations::new(&self.job)))
    }

    /// Number of layers for each stage, up to its entry in `caps`. Stages end at cuts if they can,
    /// because the residual stream is smaller there.
    fn balanced(&self, caps: &[usize]) -> Option<Vec<usize>> {
        let in_units = |unit| balanced(&self.job, caps, &self.speeds, unit);
        let cut_every = Some(self.job.dims.cut_every).filter(|&layers| layers > 1);
        cut_every.and_then(in_units).or_else(|| in_units(1))
    }

    fn placed(
        &self,
        counts: &[usize],
        available: Vec<MemoryBudget>,
        sizes: &JobActivations,
    ) -> Placement {
        let mut next = 0;
        let stages = counts.iter().map(|&count| {
            next += count;
            next - count..next
        });
        let memory = counts.iter().enumerate().map(|(stage, &count)| {
            RankMemory::predict_with(&self.job, &self.position_of(stage, count), sizes)
        });
        let stages: Vec<_> = stages.collect();
        let memory: Vec<_> = memory.collect();
        let cache = |stage: usize| {
            self.weight_cache_bytes(stages[stage].clone(), &memory[stage], available[stage])
        };
        Placement {
            weight_cache: (0..stages.len()).map(cache).collect(),
            stages,
            memory,
            dp_size: self.dp_size(),
            available,
            save_mode: self.save_mode(),
        }
    }

    /// The weight cache of a stage takes at most half of its spare memory. The rest is left for
    /// samples, and for other programs.
    fn weight_cache_bytes(
        &self,
        layers: Range<usize>,
        memory: &RankMemory,
        budget: MemoryBudget,
    ) -> u64 {
        let job = &self.job;
        let is_reused = !job.is_breadth_first() || job.micro_batches(self.dp_size()) > 1;
        let trains = job.activation_mode != ActivationMode::ForwardOnly;
        if !job.precision.rounds_operands() || budget.host_bytes.is_none() || !is_reused || !trains
        {
            return 0;
        }
        // A member may have to accumulate gradients, and moves part of its outer state to the GPU.
        let is_member = memory.outer_state > 0;
        let needed = if is_member { with_accumulation(*memory) } else { *memory }.on_device();
        let spare = budget.bytes.saturating_sub(needed).saturating_sub(memory.outer_state);
        let cached =
            CachedLayers::within(&job.dims, job.precision, layers, job.block_order(), spare / 2);
        cached.size_bytes(&job.dims) as u64
    }
}

/// Number of layers for each stage, up to its entry in `caps`, so that the slowest stage is as fast
/// as possible. All stages begin at multiples of `unit`. `None` if the layers do not fit.
fn balanced(job: &JobShape, caps: &[usize], speeds: &[f64], unit: usize) -> Option<Vec<usize>> {
    let layers = job.dims.layers;
    let stages = caps.len();
    // A stage has at least one unit, and the last one the incomplete unit.
    let units = layers.div_ceil(unit);
    let mut counts = vec![unit; stages];
    counts[stages - 1] = layers - (units - 1) * unit;
    if units < stages || counts.iter().zip(caps).any(|(count, cap)| count > cap) {
        return None;
    }
    let costs = StageCosts::from_job_shape(job);
    let fastest = speeds.iter().copied().fold(0.0, f64::max);
    let time = |stage: usize, count: usize| {
        let flops = costs.stage(stage, stages, count);
        speeds.get(stage).map_or(flops, |speed| (flops as f64 * (fastest / speed)) as u128)
    };
    let after_one_more = |stage: usize, count: usize| {
        (caps[stage] >= count + unit).then(|| Reverse((time(stage, count + unit), stage)))
    };
    let mut candidates: BinaryHeap<_> =
        (0..stages).filter_map(|stage| after_one_more(stage, counts[stage])).collect();
    for _ in stages..units {
        let Reverse((_, stage)) = candidates.pop()?;
        counts[stage] += unit;
        candidates.extend(after_one_more(stage, counts[stage]));
    }
    Some(counts)
}

/// Training FLOPs per token, by part of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StageCosts {
    /// A block, forward and backward. Attention counts only its causal half. If the block is
    /// recomputed, its forward pass counts twice.
    pub block: u128,
    /// The embedding: a look-up and an addition.
    pub embedding: u128,
    /// The LM head.
    pub head: u128,
}

impl StageCosts {
    pub fn from_job_shape(job: &JobShape) -> Self {
        let dims = &job.dims;
        let sizes = WeightSizes::new(dims);
        // Norms are not matmuls. A bias costs as much as one more column of its matrix.
        let matmuls: u128 = sizes.block.iter().sum::<u128>() - sizes.norms_of_block;
        let attention = dims.heads_width() as u128 * job.seq_len as u128;
        let forward = 2 * (matmuls + attention);
        // Frozen weights have no gradient.
        let trained = if dims.lora.is_some() { 2 } else { 3 };
        let passes = match job.activation_mode {
            ActivationMode::ForwardOnly => 1,
            ActivationMode::Stored => trained,
            ActivationMode::Recomputed => trained + 1,
        };
        let head_passes =
            if job.activation_mode == ActivationMode::ForwardOnly { 1 } else { trained };
        Self {
            block: passes * forward,
            embedding: 2 * dims.width as u128,
            head: 2 * head_passes * sizes.head,
        }
    }

    /// FLOPs per token of stage `stage` of `stages` if it has `layers` blocks.
    pub fn stage(&self, stage: usize, stages: usize, layers: usize) -> u128 {
        let first = if stage == 0 { self.embedding } else { 0 };
        let last = if stage + 1 == stages { self.head } else { 0 };
        first + layers as u128 * self.block + last
    }
}
