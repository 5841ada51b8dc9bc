//! Predicts the time and the traffic of one optimizer step on given machines.
//!
//! docs/internals/cost-model.md has the formulas. They assume an ideal machine: all ranks compute
//! at the same speed, a transfer takes its latency plus its bytes over the bandwidth, and nothing
//! else costs time.

use neuroshard_collective::{DeviceTransport, RECEIVE_BUFFER_BYTES, host_group_size};
use neuroshard_kernels::tensor::DType;
use neuroshard_model::{ActivationMode, BlockMatrix, BlockOrder, CachedLayers};
use serde::Serialize;

use super::config::Zero;
use super::gpu_record::{PREDICTED_FLOPS_PER_S, gpu_flops_per_s};
use super::matrices::{muon_flops, muon_traffic};
use super::memory::{Buckets, JobShape, RankPosition, TensorKind};
use super::placement::{Placement, PlacementInput, StageCosts};

/// Speeds of the machines that execute a run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct MachineSpeeds {
    /// FLOP/s that a rank reaches in complete training steps.
    pub flops_per_s: f64,
    /// Bytes/s that a rank reads and writes in its own memory.
    pub memory_bytes_per_s: f64,
    /// Bytes/s that a rank sends to a rank on another host.
    pub network_bytes_per_s: f64,
    /// Bytes/s that a rank sends to a rank on the same host.
    pub host_bytes_per_s: f64,
    /// Seconds until the first byte of a message arrives.
    pub latency_s: f64,
    /// Number of ranks per host. Ranks with consecutive numbers share a host.
    pub host_ranks: usize,
    /// Bytes/s between a GPU and its host, if tensors are staged there instead of going over NCCL.
    /// The copies run on the compute stream, so communication then overlaps with nothing.
    pub staging_bytes_per_s: Option<f64>,
}

impl MachineSpeeds {
    /// Hosts with eight large GPUs each.
    pub const GPU_CLUSTER: Self = Self {
        flops_per_s: PREDICTED_FLOPS_PER_S,
        memory_bytes_per_s: 4e12,
        network_bytes_per_s: 4.5e10,
        host_bytes_per_s: 3.6e11,
        latency_s: 1e-5,
        host_ranks: 8,
        staging_bytes_per_s: None,
    };

    /// [`Self::GPU_CLUSTER`] in the arithmetic of `job`, with this `link` between the GPUs.
    pub fn gpu_cluster(job: &JobShape, link: DeviceTransport) -> Self {
        let flops_per_s = gpu_flops_per_s(job.precision, job.dims.width);
        let speeds = Self { flops_per_s, ..Self::GPU_CLUSTER };
        if link == DeviceTransport::Host { speeds.staged_through_host() } else { speeds }
    }

    /// The same GPUs without NCCL. One thread copies through pinned memory, at about 10 GB/s.
    pub fn staged_through_host(self) -> Self {
        Self { staging_bytes_per_s: Some(1e10), ..self }
    }

    /// The same ranks on one host, where a transfer is one write and one read of its memory.
    pub fn on_one_host(self, host_ranks: usize) -> Self {
        Self { host_bytes_per_s: self.memory_bytes_per_s / 2.0, host_ranks, ..self }
    }
}

/// Bytes that a rank of one stage sends in one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StageTraffic {
    /// To sum the gradients: reduce-scatter.
    pub reduce_scatter: u64,
    /// To copy summed gradients (ZeRO-0) or updated weights from their owners to all: all-gather.
    pub all_gather: u64,
    /// Muon's directions, to the ranks that orthogonalize them and back: all-to-all.
    pub all_to_all: u64,
    /// The residual stream to the next stage, and its gradient to the previous one.
    pub pipeline: u64,
}

/// The prediction for one optimizer step.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Forecast {
    /// What a rank of each stage sends.
    pub traffic: Vec<StageTraffic>,
    /// Seconds for forward and backward of one micro-batch, by stage.
    pub micro_batch_s: Vec<f64>,
    /// Seconds for all micro-batches, including the start and the end of the pipeline.
    pub compute_s: f64,
    /// The fraction of this time in which ranks wait for other stages.
    pub bubble: f64,
    /// Seconds of exposed (not overlapped) data-parallel communication.
    pub exposed_s: f64,
    /// Seconds of all communication between the data-parallel ranks, on the slowest stage.
    #[serde(rename = "exchange_s")]
    pub communication_s: f64,
    /// Seconds for the sums over local shards and for the update.
    pub update_s: f64,
    /// Seconds for the step.
    pub step_s: f64,
    /// Tokens per second of the whole job.
    pub tokens_per_s: f64,
}

impl Forecast {
    /// Predicts `placement` of `input` on ranks with the speeds of `machine`.
    pub fn new(input: &PlacementInput, placement: &Placement, machine: &MachineSpeeds) -> Self {
        let stages: Vec<Stage<'_>> =
            (0..input.stages).map(|stage| Stage::new(input, machine, placement, stage)).collect();
        let job = &input.job;
        let micro_batches = job.micro_batches(input.dp_size()) as f64;
        let times: Vec<f64> = stages.iter().map(Stage::micro_batch_s).collect();
        let all: f64 = times.iter().sum();
        let slowest = times.iter().copied().fold(0.0, f64::max);
        // The first micro-batch passes all stages. The others follow at the speed of the slowest
        // stage, unless 1F1B, with one micro-batch per stage in flight, waits for the round trip.
        let hops_s = 2.0 * (input.stages - 1) as f64 * stages[0].hop_s();
        let period_s = slowest.max((all + hops_s) / input.stages as f64);
        let mut passes_s = all + (micro_batches - 1.0) * period_s;
        if job.is_breadth_first() {
            // A stage sends its results only after its last layer, so only this layer overlaps with
            // the next stage.
            let layers = placement.stages.iter().map(|layers| layers.len() as f64);
            let mut before = times.iter().zip(layers);
            let last = before.next_back().map_or(0.0, |(t, _)| micro_batches * t);
            let chain = before.map(|(t, n)| t * (micro_batches * (1.0 - 1.0 / n) + 1.0 / n));
            passes_s = passes_s.max(chain.sum::<f64>() + last);
        }
        let busy = micro_batches * all / (input.stages as f64 * (passes_s + hops_s));
        let sub_batches = job.accumulation_steps as f64;
        let compute_s = sub_batches * (passes_s + hops_s);
        let longest =
            |seconds: fn(&Stage<'_>) -> f64| stages.iter().map(seconds).fold(0.0, f64::max);
        let exposed_s = longest(|stage| stage.exposed_in_step_s() + stage.exposed_directions_s());
        let update_s = longest(|stage| stage.update_s());
        let step_s = compute_s + exposed_s + update_s;
        let tokens = job.batch_sequences as f64 * job.seq_len as f64;
        Self {
            traffic: stages.iter().map(Stage::traffic).collect(),
            micro_batch_s: times,
            compute_s,
            bubble: 1.0 - busy,
            exposed_s,
            communication_s: longest(|stage| {
                stage.sub_batches() * stage.reduce_s()
                    + stage.gathers() * stage.gather_s()
                    + stage.directions_s()
            }),
            update_s,
            step_s,
            tokens_per_s: tokens / step_s,
        }
    }
}

struct Stage<'a> {
    input: &'a PlacementInput,
    machine: &'a MachineSpeeds,
    position: RankPosition,
    /// Number of elements in its weights.
    weights: f64,
    /// Number of elements in their gradients.
    gradients: f64,
    /// Bytes all-gathered in a step of one sub-batch: summed gradients, or weights. ZeRO-3 gathers
    /// the blocks twice.
    gathered: f64,
    /// Number of buckets, which are exchanged one by one.
    buckets: f64,
    /// The share of the gradients that is complete only when backward ends.
    last_bucket: f64,
    /// Bytes of Muon's directions. They travel twice in a step.
    directions: f64,
    route: Route,
    /// [`MachineSpeeds::staging_bytes_per_s`] among the data-parallel ranks.
    staging: Option<f64>,
    /// Bytes that a GPU moves for each micro-batch, to round the weights that are not cached.
    uncached: f64,
}

/// Where a rank sends the data of a reduce-scatter or an all-gather.
struct Route {
    /// Number of all-to-alls: within the groups of [`host_group_size`] ranks, and between them.
    phases: f64,
    /// The share of the data that it sends to any rank.
    sent: f64,
    /// The share of the data that it sends to other hosts, from the host with the fewest ranks.
    remote: f64,
}

impl Route {
    fn new(position: &RankPosition, host_ranks: usize) -> Self {
        let ranks = position.dp_size;
        let world_ranks = position.stage * ranks..(position.stage + 1) * ranks;
        let hosts: Vec<u64> = world_ranks.map(|rank| (rank / host_ranks) as u64).collect();
        let group = host_group_size(&hosts);
        let fewest = hosts.chunk_by(u64::eq).map(<[_]>::len).min().unwrap_or(ranks);
        let remote_groups = (ranks - fewest) / group;
        Self {
            phases: f64::from(u8::from(group > 1) + u8::from(group < ranks)),
            sent: (ranks - 1) as f64 / ranks as f64,
            remote: remote_groups as f64 / ranks as f64,
        }
    }
}

/// [`Stage::uncached`]. Two passes each read and write a copy, where the cache would hold two.
fn uncached_traffic(input: &PlacementInput, placement: &Placement, stage: usize) -> f64 {
    let job = &input.job;
    if !job.precision.rounds_operands() || !placement.has_gpus() {
        return 0.0;
    }
    let layers = &placement.stages[stage];
    let size_bytes = |order| {
        CachedLayers::within(&job.dims, job.precision, layers.clone(), order, u64::MAX)
            .size_bytes(&job.dims)
    };
    let cached = u128::from(placement.weight_cache[stage]);
    if cached == size_bytes(job.block_order()) {
        return 0.0;
    }
    2.0 * size_bytes(BlockOrder::DepthFirst).saturating_sub(cached) as f64
}

impl<'a> Stage<'a> {
    fn new(
        input: &'a PlacementInput,
        machine: &'a MachineSpeeds,
        placement: &Placement,
        stage: usize,
    ) -> Self {
        let layers = placement.stages[stage].len();
        let position = input.position_of(stage, layers);
        let dims = &input.job.dims;
        let weights = Buckets::new(dims, &position, TensorKind::Weights);
        let gradients = Buckets::new(dims, &position, TensorKind::Gradients);
        let precision = input.job.precision;
        let compute_weights = weights.compute_weight_bytes(dims, precision, |count| count);
        let directions = muon_traffic(&input.job, &position);
        let embedding =
            if stage == 0 { neuroshard_model::WeightSizes::trainable(dims).embedding } else { 0 };
        let gathered = match input.job.zero {
            Zero::Nothing if directions > 0 => 4 * (gradients.elements() + weights.elements()),
            Zero::Nothing => 4 * gradients.elements(),
            Zero::Moments | Zero::Gradients => compute_weights,
            Zero::Weights => {
                let blocks =
                    layers as u128 * weights.compute_weight_bytes_of_block(dims, precision);
                compute_weights + blocks
            }
        };
        Self {
            input,
            machine,
            position,
            weights: weights.elements() as f64,
            gradients: gradients.elements() as f64,
            gathered: gathered as f64,
            buckets: gradients.len() as f64,
            last_bucket: (embedding + gradients.block()) as f64 / gradients.elements() as f64,
            directions: directions as f64,
            route: Route::new(&position, machine.host_ranks),
            staging: machine.staging_bytes_per_s.filter(|_| position.dp_size > 1),
            uncached: uncached_traffic(input, placement, stage),
        }
    }

    fn zero(&self) -> Zero {
        self.input.job.zero
    }

    fn micro_batches(&self) -> f64 {
        self.input.job.micro_batches(self.position.dp_size) as f64
    }

    fn sub_batches(&self) -> f64 {
        self.input.job.accumulation_steps as f64
    }

    /// How many times [`Self::gathered`] travels in a step. Updated weights travel only once.
    fn gathers(&self) -> f64 {
        let repeated_share = match self.zero() {
            Zero::Nothing => 4.0 * self.gradients / self.gathered,
            Zero::Moments | Zero::Gradients => 0.0,
            Zero::Weights => 1.0,
        };
        1.0 + (self.sub_batches() - 1.0) * repeated_share
    }

    fn traffic(&self) -> StageTraffic {
        let ranks = self.position.dp_size as f64;
        let others = self.route.sent;
        let micro_batches = self.sub_batches() * self.micro_batches();
        StageTraffic {
            reduce_scatter: (others * self.sub_batches() * 4.0 * self.gradients) as u64,
            all_gather: (others * self.gathers() * self.gathered) as u64,
            all_to_all: (others * 2.0 * self.directions / ranks) as u64,
            pipeline: (self.boundaries() * micro_batches * self.boundary_bytes()) as u64,
        }
    }

    /// The number of neighboring stages.
    fn boundaries(&self) -> f64 {
        f64::from(u8::from(self.position.stage > 0) + u8::from(!self.position.is_last()))
    }

    /// Bytes of the residual stream for one micro-batch.
    fn boundary_bytes(&self) -> f64 {
        let job = &self.input.job;
        job.boundary_bytes(job.dims.cut_every > 0) as f64
    }

    /// Seconds for a transfer from one stage to the next.
    fn hop_s(&self) -> f64 {
        let inside = self.input.budgets.len() <= self.machine.host_ranks;
        self.machine.latency_s + self.boundary_bytes() / self.machine.bandwidth(inside)
    }

    fn micro_batch_s(&self) -> f64 {
        let costs = StageCosts::from_job_shape(&self.input.job);
        let flops = costs.stage(self.position.stage, self.position.stages, self.position.layers);
        let staged_bytes = 2.0 * self.boundaries() * self.input.job.stream_bytes() as f64;
        let staging_s = self.machine.staging_bytes_per_s.map_or(0.0, |rate| staged_bytes / rate);
        let rounding_s = self.uncached / self.machine.memory_bytes_per_s;
        let flops_s = flops as f64 * self.input.job.rows() as f64 / self.machine.flops_per_s;
        flops_s + staging_s + rounding_s
    }

    /// Seconds to sum the gradients of all data-parallel ranks. Whenever the receive buffer is
    /// full, the transfers pause while it is added, with two reads and one write.
    fn reduce_s(&self) -> f64 {
        let bytes = 4.0 * self.gradients;
        let received = self.route.sent * bytes;
        let rounds = received / RECEIVE_BUFFER_BYTES as f64;
        let sums_s = 3.0 * received / self.machine.memory_bytes_per_s;
        self.transfer_s(bytes) + rounds * self.machine.latency_s + sums_s
    }

    /// Seconds for all gathers.
    fn gather_s(&self) -> f64 {
        self.transfer_s(self.gathered)
    }

    /// The number of matrices that Muon orthogonalizes, and the number of their groups.
    fn matrices_and_groups(&self) -> (f64, f64) {
        let matrices = BlockMatrix::all(&self.input.job.dims).len() * self.position.layers;
        (matrices as f64, matrices.div_ceil(self.position.dp_size) as f64)
    }

    /// Seconds for Muon's all-to-alls. For each group, a rank receives and returns one matrix.
    fn directions_s(&self) -> f64 {
        if self.directions == 0.0 || self.position.dp_size == 1 {
            return 0.0;
        }
        let (matrices, groups) = self.matrices_and_groups();
        let bytes = self.directions / matrices;
        let bandwidth = self.machine.bandwidth(self.route.remote == 0.0);
        let staging_s = self.staging.map_or(0.0, |rate| 2.0 * bytes / rate);
        2.0 * groups * (self.machine.latency_s + bytes / bandwidth + staging_s)
    }

    /// The first and the last all-to-all have no orthogonalization to overlap with.
    fn exposed_directions_s(&self) -> f64 {
        let seconds = self.directions_s();
        let window = if self.staging.is_some() { 0.0 } else { self.muon_s() };
        (seconds - window).max(seconds / self.matrices_and_groups().1)
    }

    /// Seconds to scatter or to gather `bytes`, one bucket at a time.
    fn transfer_s(&self, bytes: f64) -> f64 {
        let Route { phases, sent, remote } = self.route;
        let staging_s = self.staging.map_or(0.0, |rate| bytes / rate);
        let local_s = (sent - remote) * bytes / self.machine.host_bytes_per_s;
        let remote_s = remote * bytes / self.machine.network_bytes_per_s;
        self.buckets * phases * self.machine.latency_s + staging_s + local_s + remote_s
    }

    /// [`Self::exposed_s`] for all sub-batches. The gathers that they do not repeat are exposed.
    fn exposed_in_step_s(&self) -> f64 {
        let saved_s = (self.sub_batches() - self.gathers()) * self.gather_s();
        self.sub_batches() * self.exposed_s() - saved_s
    }

    /// Seconds of communication that do not overlap with computation, in a step of one sub-batch.
    fn exposed_s(&self) -> f64 {
        let reduce = self.reduce_s();
        let gather = self.gather_s();
        if self.staging.is_some() {
            return reduce + gather;
        }
        let backward_part = if self.input.job.activation_mode == ActivationMode::Recomputed {
            0.75
        } else {
            2.0 / 3.0
        };
        let all = self.micro_batch_s() * self.micro_batches();
        // Gradients are complete after the last micro-batch. In breadth-first order, the gradients
        // of a layer are complete while the layers below it still compute.
        let breadth_first = self.input.job.is_breadth_first();
        let window = backward_part * if breadth_first { all } else { self.micro_batch_s() };
        // What is still being sent when the last layer is done cannot overlap with anything.
        let tail = reduce * self.last_bucket;
        let hidden = |seconds: f64, window: f64| (seconds - window).max(0.0);
        match self.zero() {
            Zero::Nothing => {
                // The gradients are gathered as soon as they are summed, and Muon's weights later.
                let of_gradients = self.transfer_s(4.0 * self.gradients);
                let all_reduce = reduce + of_gradients;
                hidden(all_reduce, window).max(all_reduce * self.last_bucket)
                    + (gather - of_gradients)
            }
            Zero::Moments | Zero::Gradients => hidden(reduce, window).max(tail) + gather,
            Zero::Weights => {
                let backward = backward_part * all;
                hidden(gather / 2.0, all - backward).max(gather / (2.0 * self.buckets))
                    + hidden(gather / 2.0 + reduce, backward).max(tail)
            }
        }
    }

    /// Seconds for the memory-bound passes: local shard sums (two reads, one write) and AdamW on
    /// the owned elements (four reads, three writes, the rounded weights). Includes Muon's matmuls.
    fn update_s(&self) -> f64 {
        let ranks = self.position.dp_size as f64;
        let of_shards = (self.input.job.shards as f64 / ranks - 1.0).max(0.0);
        let dividing = if self.zero() >= Zero::Gradients { ranks } else { 1.0 };
        let sums = self.sub_batches() * of_shards + (self.sub_batches() - 1.0) / dividing;
        let owned = if self.zero() == Zero::Nothing { 1.0 } else { ranks };
        let rounded = match self.input.job.precision.activation_dtype() {
            DType::F32 => 0.0,
            dtype => dtype.size_bytes() as f64,
        };
        let bytes = 12.0 * sums * self.gradients + (28.0 + rounded) * self.weights / owned;
        bytes / self.machine.memory_bytes_per_s + self.muon_s()
    }

    fn muon_s(&self) -> f64 {
        muon_flops(&self.input.job, &self.position) as f64 / self.machine.flops_per_s
    }
}

impl MachineSpeeds {
    fn bandwidth(&self, inside_host: bool) -> f64 {
        if inside_host { self.host_bytes_per_s } else { self.network_bytes_per_s }
    }
}
