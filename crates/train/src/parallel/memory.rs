//! Predicts a rank's memory by category, from the job and the rank's position in the mesh.

use neuroshard_collective::{RECEIVE_BUFFER_BYTES, nccl};
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::tensor::DType;
use neuroshard_model::optim::InnerOptimizer;
use neuroshard_model::{ActivationMode, ActivationSizes, BlockParams, Dims, KvCache, WeightSizes};
use serde::Serialize;

use super::activations::JobActivations;
use super::config::Zero;
use super::matrices::muon_bytes;
use super::tree::tree_values;
use super::zero::BLOCK_ELEMENTS;

/// What determines the memory of a run, for any number of ranks.
#[derive(Clone, Debug, PartialEq)]
pub struct JobShape {
    /// The extents of the model.
    pub dims: Dims,
    /// Sequences in an optimizer step.
    pub batch_sequences: usize,
    /// Number of sub-batches, which a step computes and reduces one after the other.
    pub accumulation_steps: usize,
    /// Sequences in a micro-batch.
    pub micro_batch_sequences: usize,
    /// Tokens in a sequence.
    pub seq_len: usize,
    /// Number of batch shards S.
    pub shards: usize,
    /// The ZeRO stage.
    pub zero: Zero,
    /// Whether activations are stored or recomputed. [`ActivationMode::ForwardOnly`] is for a model
    /// that only evaluates.
    pub activation_mode: ActivationMode,
    /// The arithmetic. The sizes of weights and activations depend on it.
    pub precision: Profile,
    /// The optimizer of the block matrices.
    pub optimizer: InnerOptimizer,
    /// Whether steps use DP-SGD, which keeps a sequence's gradient apart from its shard's sum.
    pub is_private: bool,
    /// What stays in host memory even if the ranks compute on GPUs.
    pub host_state: HostState,
    /// The extra micro-batches in flight per later stage, which hide the latency of the links:
    /// twice the time of a hop, divided by that of a micro-batch. 0 within a cluster.
    pub pipeline_slack: f64,
    /// Whether ranks with GPUs exchange tensors over NCCL.
    pub uses_nccl: bool,
}

/// The state that a rank keeps in host memory on any device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostState {
    /// A copy of its weights and moments, from which checkpoints are written.
    CheckpointCopy,
    /// Nothing: training pauses while a checkpoint is written.
    NoCheckpointCopy,
    /// Its slice of the outer state. A member of a federation writes no checkpoints.
    OuterState {
        /// The size of the whole outer state, which all ranks divide evenly.
        bytes_per_parameter: u64,
    },
    /// The outer state of its own layers, as in a pool: this many bytes per parameter.
    StageOuterState(u64),
}

/// A rank's position in the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RankPosition {
    /// Number of stages.
    pub stages: usize,
    /// The rank's stage, from 0.
    pub stage: usize,
    /// Number of blocks on this stage.
    pub layers: usize,
    /// Number of ranks that share the stage.
    pub dp_size: usize,
}

/// Bytes of one rank by class. Where ranks of a stage differ, the largest counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RankMemory {
    /// f32 weights that the rank stores.
    pub weights: u64,
    /// With LoRA, the base model, which data-parallel ranks do not partition.
    pub frozen: u64,
    /// Rounded copies of the weights for forward and backward, if the rank stores all weights.
    pub rounded: u64,
    /// Complete weights of the layers that compute now, if the rank stores only parts (ZeRO-3).
    pub gathered: u64,
    /// f32 gradients of all weights, or of parts of them. A tied head has its own.
    pub gradients: u64,
    /// Gradients of shards that wait for the next sum in the tree. If ranks store only parts of the
    /// gradients, also the complete gradients of the current layer.
    pub tree: u64,
    /// Two f32 moments per weight, but only one for Muon's matrices.
    pub moments: u64,
    /// With Muon, directions, transfer buffers and scratch memory.
    pub muon: u64,
    /// Activations that forward keeps for all micro-batches in flight.
    pub activations: u64,
    /// Gradients of activations.
    pub scratch: u64,
    /// Logits, for some rows at a time.
    pub logits: u64,
    /// Packed operands of matmuls.
    pub packing: u64,
    /// Operands that a GPU rounds to the grid. It is part of [`Self::on_device`] only.
    pub gpu_rounding: u64,
    /// What a GPU's larger chunks add to [`Self::logits`]. It is part of [`Self::on_device`] only.
    pub gpu_logits: u64,
    /// What a GPU's driver takes beside the tensors. It is part of [`Self::on_device`] only.
    pub gpu_reserve: u64,
    /// Sums and layer boundaries that are being sent or received.
    pub communication: u64,
    /// What a GPU's receive buffer adds to that. It is part of [`Self::on_device`] only.
    pub gpu_communication: u64,
    /// NCCL's buffers and kernels. It is part of [`Self::on_device`] only.
    pub gpu_nccl: u64,
    /// Copies of the weights and moments that the rank writes to checkpoints; on the host.
    pub checkpoint: u64,
    /// A federation member's slice of the outer state; on the host.
    pub outer_state: u64,
    /// Evaluation between steps: only forward, one sequence at a time.
    pub evaluation: u64,
    /// The program itself with its libraries, threads and tables.
    pub program: u64,
}

impl RankPosition {
    /// The position of the only rank of a job.
    pub fn single_rank(dims: &Dims) -> Self {
        Self { stages: 1, stage: 0, layers: dims.layers, dp_size: 1 }
    }

    fn is_first(&self) -> bool {
        self.stage == 0
    }

    pub(super) fn is_last(&self) -> bool {
        self.stage + 1 == self.stages
    }

    /// For the data-parallel communicator, and for the two of each link to another stage.
    pub(super) fn nccl_bytes(&self) -> u64 {
        let [before, after] = [!self.is_first(), !self.is_last()].map(usize::from);
        nccl::memory_bytes(&[self.dp_size.saturating_sub(1), before, before, after, after])
    }
}

/// The tensors of a stage in buckets, which are exchanged and updated together: the embedding, the
/// blocks, and final norm with LM head. For each kind, the sizes of its tensors and how many such
/// buckets the stage has.
#[derive(Clone, Debug)]
pub(super) struct Buckets([(Vec<u128>, u128); 3]);

/// What the tensors are for. It decides whether a tied LM head counts as a tensor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TensorKind {
    /// The head is a copy if the embedding is on another stage.
    Weights,
    /// The head has its own gradients.
    Gradients,
    /// The head uses the moments of the embedding.
    Moments,
}

impl Buckets {
    pub fn new(dims: &Dims, position: &RankPosition, kind: TensorKind) -> Self {
        let sizes = WeightSizes::trainable(dims);
        let has_head = !dims.tied
            || match kind {
                TensorKind::Weights => !position.is_first(),
                TensorKind::Gradients => true,
                TensorKind::Moments => false,
            };
        let end =
            if has_head { vec![sizes.final_norm, sizes.head] } else { vec![sizes.final_norm] };
        Self([
            (vec![sizes.embedding], u128::from(position.is_first())),
            (sizes.block, position.layers as u128),
            (end, u128::from(position.is_last())),
        ])
    }

    /// Number of buckets.
    pub fn len(&self) -> u128 {
        self.0.iter().map(|(_, count)| count).sum()
    }

    /// Number of elements in all buckets.
    pub fn elements(&self) -> u128 {
        self.times(|count| count)
    }

    /// Number of elements if there are `times(count)` buckets of each kind instead of `count`.
    pub fn times(&self, times: impl Fn(u128) -> u128) -> u128 {
        let whole = |tensors: &[u128]| tensors.iter().sum::<u128>();
        self.0.iter().map(|(tensors, count)| whole(tensors) * times(*count)).sum()
    }

    /// Number of elements in the largest parts when `ranks` ranks divide each tensor.
    fn slices(&self, ranks: usize) -> u128 {
        let block = BLOCK_ELEMENTS as u128;
        let of_tensor =
            |&len: &u128| (len.div_ceil(block).div_ceil(ranks as u128) * block).min(len);
        let of_bucket = |tensors: &[u128]| tensors.iter().map(of_tensor).sum::<u128>();
        self.0.iter().map(|(tensors, count)| of_bucket(tensors) * count).sum()
    }

    /// The matrices of the blocks, without any other tensor.
    fn block_matrices(&self, dims: &Dims) -> Self {
        let shapes = BlockParams::shapes(dims);
        let matrices = [shapes.qkv, shapes.attn_out, shapes.ffn_in, shapes.ffn_out];
        let sizes = matrices.map(|shape| shape.iter().map(|&extent| extent as u128).product());
        Self([(Vec::new(), 0), (sizes.to_vec(), self.0[1].1), (Vec::new(), 0)])
    }

    /// Number of elements in one block.
    pub fn block(&self) -> u128 {
        self.0[1].0.iter().sum()
    }

    /// Bytes of all weights as forward and backward read them in `precision`, if there are
    /// `times(count)` buckets of each kind instead of `count`.
    pub fn compute_weight_bytes(
        &self,
        dims: &Dims,
        precision: Profile,
        times: impl Fn(u128) -> u128,
    ) -> u128 {
        (0..3)
            .map(|kind| {
                self.compute_weight_bytes_of_kind(dims, precision, kind) * times(self.0[kind].1)
            })
            .sum()
    }

    /// Bytes of one block as forward and backward read it in `precision`.
    pub fn compute_weight_bytes_of_block(&self, dims: &Dims, precision: Profile) -> u128 {
        self.compute_weight_bytes_of_kind(dims, precision, 1)
    }

    /// Bytes of one bucket of a kind. The weights of norms stay f32.
    fn compute_weight_bytes_of_kind(&self, dims: &Dims, precision: Profile, kind: usize) -> u128 {
        let sizes = WeightSizes::trainable(dims);
        let norms = [0, sizes.norms_of_block, sizes.final_norm][kind];
        let whole: u128 = self.0[kind].0.iter().sum();
        precision.activation_dtype().size_bytes() as u128 * (whole - norms) + 4 * norms
    }

    /// Number of elements in the largest tensor.
    fn largest_tensor(&self) -> u128 {
        let here = self.0.iter().filter(|(_, count)| *count > 0);
        here.flat_map(|(tensors, _)| tensors).copied().max().unwrap_or(0)
    }
}

impl RankMemory {
    /// Predicts what a rank at `position` needs for `job`.
    pub fn predict(job: &JobShape, position: &RankPosition) -> Self {
        Self::predict_with(job, position, &JobActivations::new(job))
    }

    /// Like [`Self::predict`], with `sizes` computed from `job` in advance.
    pub(super) fn predict_with(
        job: &JobShape,
        position: &RankPosition,
        sizes: &JobActivations,
    ) -> Self {
        let acts = &sizes.micro_batch;
        let trains = job.activation_mode != ActivationMode::ForwardOnly;
        let mut memory = Self {
            activations: bounded(job.activation_bytes(position, acts)),
            scratch: bounded(if trains { acts.gradients } else { 0 }),
            logits: bounded(if position.is_last() { acts.logits } else { 0 }),
            frozen: bounded(job.frozen_bytes(position)),
            packing: bounded(acts.packing),
            gpu_rounding: bounded(match (trains, position.is_last()) {
                (false, _) => acts.gpu_rounding,
                (true, false) => acts.gpu_block_rounding.total(),
                (true, true) => acts.gpu_head_rounding.total(),
            }),
            gpu_logits: bounded(if trains && position.is_last() { acts.gpu_logits } else { 0 }),
            program: PROGRAM_BYTES + bytes(job.seq_len as u128 * job.dims.head_dim as u128),
            ..Self::default()
        };
        memory.add_state(job, position, acts);
        if trains {
            let alone = JobShape {
                micro_batch_sequences: 1,
                activation_mode: ActivationMode::ForwardOnly,
                ..job.clone()
            };
            let one = &sizes.sequence;
            let logits = if position.is_last() { one.logits } else { 0 };
            memory.evaluation = bounded(alone.activation_bytes(position, one) + logits);
        }
        let gpu_nccl = if job.uses_nccl { position.nccl_bytes() } else { 0 };
        Self { gpu_nccl, ..memory.with_gpu_reserve(job, position, acts) }
    }

    /// Predicts what one process needs to generate text. `positions` is the largest number of
    /// tokens, prompt included.
    pub fn predict_generation(dims: &Dims, precision: Profile, positions: usize) -> Self {
        let acts = ActivationSizes::new(dims, precision, 1, positions);
        let adapter = dims.lora.map_or(0, |_| u128::from(dims.trainable_parameters()));
        let dims = &dims.without_lora();
        let each = precision.activation_dtype().size_bytes() as u128;
        let cache = dims.layers as u128 * KvCache::layer_bytes(dims, precision, positions);
        let weights = Buckets::new(dims, &RankPosition::single_rank(dims), TensorKind::Weights);
        let tables = positions as u128 * dims.head_dim as u128;
        // Each group also has a step, which is an f32.
        let steps = precision.group_len().map_or(0, |len| 4 * weights.elements() / len as u128);
        let packed = each * (weights.elements() + adapter) + steps;
        // A checkpoint's weights are read as f32 and rounded, one at a time. The embedding and the
        // head come first, and beside a GPU, the host keeps a copy of a tied one.
        let table = (dims.vocab * dims.width) as u128;
        let largest = (dims.width * dims.qkv_width().max(2 * dims.ffn)) as u128;
        let at_first = ((4 + 3 * each) * table).saturating_sub(packed);
        let loading = at_first.max(u128::from(dims.tied) * each * table + (4 + each) * largest);
        Self {
            weights: bounded(packed),
            // The KV cache. For the prompt, also the activations of one block at a time.
            activations: bounded(cache + acts.block + acts.qkv_scratch + acts.residual),
            logits: bounded(dims.vocab as u128 * each),
            packing: bounded(acts.packing + loading),
            program: PROGRAM_BYTES + bytes(tables),
            ..Self::default()
        }
    }

    /// Adds weights, gradients, moments, and the buffers for their communication.
    fn add_state(&mut self, job: &JobShape, position: &RankPosition, acts: &ActivationSizes) {
        let ranks = position.dp_size;
        let buckets = |kind: TensorKind| Buckets::new(&job.dims, position, kind);
        let held = |buckets: &Buckets, from: Zero| {
            let divided = job.zero >= from && ranks > 1;
            if divided { buckets.slices(ranks) } else { buckets.elements() }
        };
        let weights = buckets(TensorKind::Weights);
        let sharing = if job.zero.partitions_masters(job.precision) { ranks } else { 1 };
        self.weights = bytes(weights.slices(sharing));
        if job.zero == Zero::Weights && ranks > 1 {
            // One bucket computes while the next is prefetched, and each kind has its own buffer. A
            // stage with one block and no head needs that block twice in a row.
            let again = if position.layers == 1 && !position.is_last() {
                weights.compute_weight_bytes_of_block(&job.dims, job.precision)
            } else {
                0
            };
            let gathered =
                weights.compute_weight_bytes(&job.dims, job.precision, |count| count.min(2));
            self.gathered = bounded(gathered + again);
        } else if job.precision.activation_dtype() != DType::F32 {
            self.rounded =
                bounded(weights.compute_weight_bytes(&job.dims, job.precision, |count| count));
        }
        if job.activation_mode == ActivationMode::ForwardOnly {
            return;
        }
        let gradients = buckets(TensorKind::Gradients);
        // The sum over earlier sub-batches is a second copy.
        let copies = job.accumulation_steps.min(2) as u128;
        self.gradients = bytes(copies * held(&gradients, Zero::Gradients));
        self.add_optimizer(job, position);
        // The embedding and the head have their own trees; the blocks share their buffers.
        let block = gradients.block();
        let others = gradients.elements() - position.layers as u128 * block;
        let buffers = tree_values(job.shards / ranks) as u128 * others
            + job.wave_with(position, acts).block_buffers as u128 * block;
        let private = u128::from(job.is_private);
        self.tree = bytes(if job.is_breadth_first() {
            buffers + private * (others + block)
        } else {
            // One buffer of each bucket ends up holding its gradient.
            buffers + private * gradients.elements() - gradients.elements()
        });
        if ranks > 1 {
            self.communication = bytes(4 * gradients.largest_tensor()).min(PIECES_BYTES);
            let received = bytes((ranks as u128 - 1) * gradients.slices(ranks));
            let buffer = received.min(RECEIVE_BUFFER_BYTES as u64);
            self.gpu_communication = buffer.saturating_sub(self.communication);
        }
        // Each boundary has two buffers for the residual stream and two for its gradient.
        let boundaries = usize::from(!position.is_first()) + usize::from(!position.is_last());
        self.communication += bounded(4 * boundaries as u128 * job.stream_bytes());
    }

    /// Adds the moments, Muon's memory, and the state on the host.
    fn add_optimizer(&mut self, job: &JobShape, position: &RankPosition) {
        let all = Buckets::new(&job.dims, position, TensorKind::Moments);
        let with_muon = |ranks| match job.optimizer {
            InnerOptimizer::AdamW => 0,
            InnerOptimizer::Muon => all.block_matrices(&job.dims).slices(ranks),
        };
        let moments = |ranks| 2 * all.slices(ranks) - with_muon(ranks);
        let ranks = position.dp_size;
        let dividing = if job.zero >= Zero::Moments { ranks } else { 1 };
        self.moments = bytes(moments(dividing));
        self.muon = bounded(muon_bytes(job, position));
        match job.host_state {
            HostState::CheckpointCopy => {
                self.checkpoint = bytes(all.slices(ranks) + moments(ranks))
            }
            HostState::NoCheckpointCopy => {}
            HostState::OuterState { bytes_per_parameter } => {
                let model = RankPosition::single_rank(&job.dims);
                let parameters = Buckets::new(&job.dims, &model, TensorKind::Weights).elements();
                let slice = parameters.div_ceil((position.stages * ranks) as u128);
                self.outer_state = bounded(slice * u128::from(bytes_per_parameter));
            }
            HostState::StageOuterState(bytes_per_parameter) => {
                self.outer_state = bounded(all.elements() * u128::from(bytes_per_parameter));
            }
        }
    }

    /// The part of [`Self::total`] that stays on the host if the rank computes on a GPU.
    pub fn on_host(&self) -> u64 {
        self.checkpoint.saturating_add(self.outer_state)
    }

    /// The rest of [`Self::total`], and what only a GPU needs.
    pub fn on_device(&self) -> u64 {
        let shared = Self { checkpoint: 0, outer_state: 0, ..*self }.total();
        let gpu_only = [
            self.gpu_rounding,
            self.gpu_logits,
            self.gpu_communication,
            self.gpu_nccl,
            self.gpu_reserve,
        ];
        gpu_only.into_iter().fold(shared, u64::saturating_add)
    }

    /// The sum of all classes.
    pub fn total(&self) -> u64 {
        self.rows().iter().fold(0, |sum: u64, (_, bytes)| sum.saturating_add(*bytes))
    }

    /// The classes with their names, in the order of tables.
    pub fn rows(&self) -> [(&'static str, u64); 17] {
        [
            ("frozen weights", self.frozen),
            ("weights (f32)", self.weights),
            ("weights (bf16)", self.rounded),
            ("gathered weights", self.gathered),
            ("gradients (f32)", self.gradients),
            ("partial gradients", self.tree),
            ("moments (f32)", self.moments),
            ("muon", self.muon),
            ("activations", self.activations),
            ("activation gradients", self.scratch),
            ("logits", self.logits),
            ("packed operands", self.packing),
            ("communication", self.communication),
            ("checkpoint copy", self.checkpoint),
            ("outer state", self.outer_state),
            ("evaluation", self.evaluation),
            ("program", self.program),
        ]
    }
}

/// Bytes of `elements` elements of f32.
fn bytes(elements: u128) -> u64 {
    bounded(4 * elements)
}

/// A size that does not fit u64 is more than any machine has.
fn bounded(bytes: u128) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// Upper bound for a collective's pieces: those in flight, and as many pooled for reuse.
const PIECES_BYTES: u64 = 16 << 20;
/// Measured with a model of a few thousand weights: code, libraries and stacks.
const PROGRAM_BYTES: u64 = 20 << 20;
