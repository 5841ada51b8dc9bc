//! Predicts where a member's time goes in a round, and fits rounds and spans to that
//! (docs/internals/cost-model.md, section 4).

use neuroshard_base::validation::ValidationErrors;
use neuroshard_protocol::MAX_SPAN_ROUNDS;
use neuroshard_train::parallel::gpu_slowdown;

use super::{Genesis, TrafficForecast};
use crate::codec::{CHUNK, CodecKind, INT2_RUN, SLAB};

/// The bandwidth and throughput that every member has at least.
#[derive(Clone, Copy, Debug)]
pub struct SlowestMember {
    /// Bandwidth in each direction, in bit/s. Default: 100 Mbit/s, an ordinary internet link.
    pub bits_per_s: f64,
    /// Training throughput, in tokens per second. Default: that of a CPU core, or for a larger
    /// model that of a machine which takes two seconds for a step.
    pub tokens_per_s: Option<f64>,
}

impl Default for SlowestMember {
    fn default() -> Self {
        Self { bits_per_s: 100e6, tokens_per_s: None }
    }
}

impl Genesis {
    /// The inner steps of each member in the whole run, if at least four train from the start.
    pub fn planned_steps(&self) -> u64 {
        let invitees = PLANNED_MEMBERS.saturating_sub(self.trainers() as u64);
        self.total_batches().div_ceil((self.total_shares() + invitees).max(1))
    }
}

/// The parts of a member's round, in seconds.
#[derive(Clone, Copy, Debug)]
pub struct RoundTimes {
    /// One inner step.
    pub step_s: f64,
    /// Writing the update, transfers, consensus and aggregation, which overlap with inner steps.
    pub sync_s: f64,
    /// Encoding the update and merging the outer step, which cannot.
    pub exposed_s: f64,
    /// Downloading a snapshot.
    snapshot_s: f64,
}

impl RoundTimes {
    /// For the `slowest` of at least four members. Its work is divided among the fewest GPUs that
    /// could reach its throughput. They are assumed to have NCCL, and room for the anchor.
    pub fn new(genesis: &Genesis, slowest: SlowestMember) -> Result<Self, ValidationErrors> {
        let mut traffic = TrafficForecast::new(genesis)?;
        traffic.members = traffic.members.max(PLANNED_MEMBERS);
        let dims = genesis.model.dims()?;
        let tokens = genesis.tokens_per_batch() as f64;
        let step_flop = tokens * dims.flops_per_token_strict(genesis.train.seq_len) as f64;
        let assumed_s = (step_flop / CORE_FLOPS).clamp(ASSUMED_STEP_S.0, ASSUMED_STEP_S.1);
        let step_s = slowest.tokens_per_s.map_or(assumed_s, |speed| tokens / speed);
        let flops = step_flop / step_s;
        let gpu_flops = GPU_FLOPS / gpu_slowdown(genesis.numerics.profile, dims.width);
        let ranks = (flops / gpu_flops).max(1.0);
        let billions = dims.trainable_parameters() as f64 / 1e9;
        let members = traffic.members as f64;
        let aggregate_s = billions * aggregate_s(genesis.codec.kind, members) * members / ranks;
        let codec = genesis.codec.kind;
        let update_bytes = genesis.codec.codec().max_bytes(CHUNK) as f64 / CHUNK as f64;
        let on_gpus = gpu_passes_s(codec, update_bytes).filter(|_| flops >= SLOWEST_GPU_FLOPS);
        let passes_s = on_gpus.map_or(HOST_PASSES_S / ranks, |sliced| sliced / ranks + GATHER_S);
        let update_gb = billions * update_bytes;
        Ok(Self {
            step_s,
            sync_s: update_gb * WRITE_S + traffic.transfer_s(slowest.bits_per_s) + aggregate_s,
            exposed_s: billions * passes_s + update_gb * COLLECT_S,
            snapshot_s: 8.0 * traffic.snapshot_bytes as f64 / slowest.bits_per_s,
        })
    }

    /// The best round length, 10 to 500 steps. Long rounds cost loss, so this is the shortest that
    /// computes for 97% of the time: by waiting for synchronization, or by overlapping with it.
    pub fn inner_steps(&self) -> u64 {
        let steps = self.needed_steps().ceil() as u64;
        steps.clamp(1, LONGEST_ROUND).next_multiple_of(SHORTEST_ROUND)
    }

    /// [`Self::inner_steps`] before it is rounded and limited.
    pub fn needed_steps(&self) -> f64 {
        let waiting = (self.sync_s + self.exposed_s) / (EXPOSED_SHARE + SPAN_END_SHARE);
        let overlapping = (3.0 * self.sync_s).max(self.exposed_s / EXPOSED_SHARE);
        overlapping.min(waiting) / self.step_s
    }

    /// The overlapping steps for the rounds of `genesis`: 1.5 times what synchronization needs, and
    /// at least a tenth of a round, which absorbs stragglers. More would cost loss for nothing.
    pub fn overlap_steps(&self, genesis: &Genesis) -> u64 {
        let steps = genesis.outer.inner_steps;
        ((1.5 * self.sync_steps(genesis)).ceil() as u64).clamp(steps / 10, steps / 2)
    }

    /// The steps of a span whose last synchronization, which cannot overlap, takes 1% of its time.
    pub fn span_steps(&self, genesis: &Genesis) -> u64 {
        let steps = (self.sync_steps(genesis) / SPAN_END_SHARE) as u64;
        steps.min(LONGEST_SPAN_ROUNDS.saturating_mul(genesis.outer.inner_steps))
    }

    /// The rounds that a joiner needs to download a snapshot with the bandwidth that the updates
    /// leave, plus 50%. At most what the ledger allows.
    pub fn snapshot_rounds(&self, genesis: &Genesis) -> u64 {
        // The link is also free while the blocks of a very short round are decided.
        let free_s = self.compute_s(genesis).max(1.0);
        ((1.5 * self.snapshot_s / free_s).ceil() as u64).min(MAX_SPAN_ROUNDS)
    }

    /// The seconds of inner steps in a round of `genesis`.
    pub fn compute_s(&self, genesis: &Genesis) -> f64 {
        let steps = genesis.outer.inner_steps as f64;
        (steps * self.step_s).max(genesis.federation.round_s.unwrap_or(0) as f64)
    }

    /// The share of its time that the member spends in inner steps, without audits and stragglers.
    pub fn utilization(&self, genesis: &Genesis) -> f64 {
        let compute_s = self.compute_s(genesis);
        let outer = &genesis.outer;
        let steps = (outer.overlap_steps as f64).min(self.sync_steps(genesis));
        let overlapping = 1.0 - 1.0 / genesis.span_rounds().max(1) as f64;
        let hidden_s = overlapping * steps * compute_s / outer.inner_steps as f64;
        compute_s / (compute_s + self.exposed_s + self.sync_s - hidden_s)
    }

    /// The inner steps during synchronization.
    fn sync_steps(&self, genesis: &Genesis) -> f64 {
        let rounds = self.sync_s / self.compute_s(genesis);
        rounds * genesis.outer.inner_steps as f64
    }
}

/// Seconds per billion parameters of a GPU's slice for the passes in `diloco/anchor.rs`, if the
/// codec has kernels. `tests/train/diloco/gpu.rs` counts the bytes on the bus; rates are assumed.
fn gpu_passes_s(codec: CodecKind, update_bytes: f64) -> Option<f64> {
    let group = match codec {
        CodecKind::Int2 => INT2_RUN,
        CodecKind::Sign => CHUNK,
        CodecKind::F32 => return None,
    };
    // The outer weights go up and the codes down. Each group has an f64 sum and an f32 step size.
    let bus_s = (4.0 + update_bytes + 12.0 / group as f64) / BUS_GB_PER_S;
    // Master weights go to the owner of their slab twice, and back once.
    let link_s = 3.0 * 4.0 / LINK_GB_PER_S;
    // The host waits for these three exchanges, and for two downloads.
    let waits_s = 5.0 * WAIT_S * 1e9 / SLAB as f64;
    Some(bus_s + link_s + waits_s + KERNELS_S + update_bytes * FRAMING_S)
}

/// Seconds per billion parameters for each member's update in the aggregation and outer step
/// (`cargo bench --bench suite -- aggregate`). The Gram matrix is negligible only with `sign`.
fn aggregate_s(codec: CodecKind, members: f64) -> f64 {
    match codec {
        CodecKind::Sign => 1.5,
        CodecKind::Int2 | CodecKind::F32 => 2.0 + 0.06 * members,
    }
}

/// The outer momentum needs about this many rounds to pay off in full.
pub const ENOUGH_ROUNDS: u64 = 100;
/// Shorter rounds wait more than they gain, and differences below this many steps do not matter.
pub const SHORTEST_ROUND: u64 = 10;
/// The fewest members that can outvote a cheater.
const PLANNED_MEMBERS: u64 = 4;
/// The training throughput of a CPU core, in FLOP/s.
const CORE_FLOPS: f64 = 100e9;
/// The range of a step's time if the throughput is unknown.
const ASSUMED_STEP_S: (f64, f64) = (0.1, 2.0);
/// The maximum of inner steps per round. Beyond it, clusters hardly learn from each other.
const LONGEST_ROUND: u64 = 500;
/// Longer spans would make audits and the nodes' history too long.
const LONGEST_SPAN_ROUNDS: u64 = 20;
/// The shares of a trainer's time that are planned for exposed work, and for the ends of spans.
const EXPOSED_SHARE: f64 = 0.02;
const SPAN_END_SHARE: f64 = 0.01;
/// The training throughput of an H100 in the `bf16` profile, in FLOP/s.
const GPU_FLOPS: f64 = 500e12;
/// A member with a lower throughput is taken to have CPUs.
const SLOWEST_GPU_FLOPS: f64 = 20e12;
/// Seconds per billion parameters if the host encodes: 5.3 measured for encoding and merging
/// (`benches/round`), and five copies of the weights at an assumed 5 GB/s.
const HOST_PASSES_S: f64 = 9.3;
/// Between a GPU and pageable host memory, while all ranks copy.
const BUS_GB_PER_S: f64 = 5.0;
/// Between GPUs: one NDR port, or NVLink if eight ranks read from the same one.
const LINK_GB_PER_S: f64 = 45.0;
/// The latency of waiting for a GPU.
const WAIT_S: f64 = 100e-6;
/// Seconds per billion parameters for the kernels and copies: 100 bytes each, at 2 TB/s.
const KERNELS_S: f64 = 0.05;
/// The same for the all-gather of the bf16 weights, at 180 GB/s.
const GATHER_S: f64 = 0.011;
/// Seconds per GB of an update for choosing step sizes and assembling blocks, on one core.
const FRAMING_S: f64 = 1.0;
/// The same on rank 0 for collecting it at 2 GB/s, and hashing it.
const COLLECT_S: f64 = 0.8;
/// The same for writing it, in the background. With hashing, `benches/round` measures 0.8 to 1.6.
const WRITE_S: f64 = 1.2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_intervals_outlast_a_download() {
        // Its rounds of 50 steps compute for 12 s.
        let times = RoundTimes { step_s: 0.24, sync_s: 0.0, exposed_s: 0.0, snapshot_s: 0.0 };
        let rounds =
            |snapshot_s| RoundTimes { snapshot_s, ..times }.snapshot_rounds(&Genesis::default());
        assert_eq!([60.0, 64e6].map(rounds), [8, MAX_SPAN_ROUNDS]);
    }

    #[test]
    fn rounds_outlast_their_synchronization_and_their_exposed_work() {
        let steps = |step_s, exposed_s| {
            RoundTimes { step_s, sync_s: 3.7, exposed_s, snapshot_s: 0.0 }.inner_steps()
        };
        let only_sync = [0.1, 1.0, 7.0, 100.0, 1e-6].map(|step_s| steps(step_s, 0.0));
        assert_eq!(only_sync, [120, 20, 10, 10, LONGEST_ROUND]);
        assert_eq!([0.1, 1.0, 7.0, 100.0].map(|step_s| steps(step_s, 0.9)), [450, 50, 10, 10]);
    }
}
