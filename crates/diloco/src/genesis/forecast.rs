//! Estimates what a federation's nodes send and store.

use neuroshard_base::crypto::Hash;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_model::Dims;
use neuroshard_protocol::StorageBounds;
use neuroshard_train::parallel::{HostState, JobShape, RankMemory, RankPosition};
use serde::Serialize;

use super::Genesis;
use crate::codec::{self, BLOCK};
use crate::outer::OuterSource;

/// The latency of a round's blocks, measured with four members and round trips of 50 ms.
const BLOCKS_S: f64 = 0.7;

/// A node's memory apart from its peers and the ledger (docs/evidence/benchmarks.md).
const BASE_BYTES: u64 = 300_000_000;
/// The program and the node of a volunteer, which aggregates nothing and has few peers.
const VOLUNTEER_BASE_BYTES: u64 = 80_000_000;
/// The most that it needs to stream snapshots and steps. A small model needs its weights' size.
const VOLUNTEER_BUFFER_BYTES: u64 = 128 << 20;
/// A connection's buffers, and a decoded block.
const BYTES_PER_MEMBER: u64 = 2_000_000;

/// A file takes a multiple of this on most file systems.
const DISK_BLOCK_BYTES: u64 = 4096;
/// What an update adds to a node's database and logs, apart from its losses.
const ARCHIVED_RECEIPT_BYTES: f64 = 4000.0;

/// The typical sizes of what a member transfers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct TrafficForecast {
    /// The members that train, and so send updates.
    pub members: u64,
    /// One member's update.
    pub update_bytes: u64,
    /// A snapshot of the outer state: the weights, and the outer momentum if there is one.
    pub snapshot_bytes: u64,
    /// A coded outer step, which a host sends to each of its volunteers after every round.
    pub step_bytes: u64,
}

impl TrafficForecast {
    /// The forecast for the founders and the initial model.
    pub fn new(genesis: &Genesis) -> Result<Self, ValidationErrors> {
        let outer = genesis.outer_settings()?;
        let parameters = genesis.model.dims()?.trainable_parameters();
        Ok(Self {
            members: genesis.trainers() as u64,
            update_bytes: coded_bytes(genesis.codec.codec().max_bytes(BLOCK), parameters),
            step_bytes: coded_bytes(codec::step::encoded_bytes(BLOCK), parameters),
            snapshot_bytes: parameters.saturating_mul(if outer.has_momentum() { 8 } else { 4 }),
        })
    }

    /// The bytes that a member receives in a round, and on average sends.
    pub fn round_bytes(&self) -> u64 {
        self.members.saturating_sub(1).saturating_mul(self.update_bytes)
    }

    /// The seconds that the transfers of a round take, given a member's bandwidth in bits per
    /// second in each direction.
    pub fn transfer_s(&self, bits_per_s: f64) -> f64 {
        8.0 * self.round_bytes() as f64 / bits_per_s + BLOCKS_S
    }
}

impl Genesis {
    /// What an archive of the whole run takes on disk at the initial model size, in bytes. Further
    /// members do not add to it, because they shorten the run. The datasets are not included.
    pub fn archive_bytes(&self) -> Result<u64, ValidationErrors> {
        let TrafficForecast { members, update_bytes, snapshot_bytes, .. } =
            TrafficForecast::new(self)?;
        let on_disk = |bytes: u64| (bytes.div_ceil(DISK_BLOCK_BYTES) * DISK_BLOCK_BYTES) as f64;
        // A receipt has the loss of each step, and is in a block and in its round's record.
        let receipt = ARCHIVED_RECEIPT_BYTES + 3.0 * 4.0 * self.outer.inner_steps as f64;
        let snapshot = on_disk(snapshot_bytes) / self.federation.snapshot_rounds.max(1) as f64;
        let round = members as f64 * (on_disk(update_bytes) + receipt) + on_disk(1) + snapshot;
        Ok((self.rounds() as f64 * round) as u64)
    }

    /// A member's job at the initial model size, for memory forecasts.
    pub fn member_job_shape(&self) -> Result<JobShape, ValidationErrors> {
        let bytes_per_parameter = self.outer_bytes_per_parameter()?;
        let host_state = HostState::OuterState { bytes_per_parameter };
        Ok(JobShape { host_state, ..self.plan(Hash([0; 32]))?.job_shape() })
    }

    /// [`Self::outer_bytes_from`] for an invited member.
    pub fn outer_bytes_per_parameter(&self) -> Result<u64, ValidationErrors> {
        self.outer_bytes_from(OuterSource::Updates)
    }

    /// The host memory that a trainer's ranks need together for the outer loop, in bytes per
    /// parameter: weights, anchor and, unless they follow coded steps, momentum.
    pub fn outer_bytes_from(&self, source: OuterSource) -> Result<u64, ValidationErrors> {
        let has_momentum = source == OuterSource::Updates && self.outer_settings()?.has_momentum();
        Ok(4 * (2 + u64::from(has_momentum)))
    }
}

/// What a volunteer needs, in bytes. It has no momentum, takes part in no dispute, and writes no
/// checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolunteerForecast {
    /// The memory of its trainer, including the outer weights and the anchor.
    pub trainer: RankMemory,
    /// The memory of its node.
    pub node_bytes: u64,
    /// Its snapshots, the steps, its own updates, the ledger and, with LoRA, the base model.
    /// Datasets, blocks and logs are not included.
    pub disk_bytes: u64,
    /// What it downloads to join, apart from datasets and steps: a whole snapshot and, with LoRA,
    /// the base model.
    pub join_bytes: u64,
    /// What it downloads in each round.
    pub step_bytes: u64,
    /// What it uploads in each round.
    pub update_bytes: u64,
}

impl VolunteerForecast {
    /// The forecast for a model that has grown `size` times, in a federation that counts `members`
    /// updates in rounds of `round_ms`. It allocates nothing that grows with the model, which a
    /// hostile host chooses.
    ///
    /// # Errors
    /// If the genesis file is invalid, or has no model of this size.
    pub fn new(
        genesis: &Genesis,
        size: u8,
        members: u64,
        round_ms: u64,
    ) -> Result<Self, ValidationErrors> {
        let plan = genesis.member_plan(size)?;
        let bytes_per_parameter = genesis.outer_bytes_from(OuterSource::Steps)?;
        let host_state = HostState::OuterState { bytes_per_parameter };
        let job = JobShape { host_state, ..plan.job_shape() };
        let TrafficForecast { update_bytes, snapshot_bytes, step_bytes, .. } =
            TrafficForecast::new(&Genesis { model: genesis.model_at(size)?, ..genesis.clone() })?;

        let mut rules = genesis.rules(Hash([0; 32]), &vec![0; 1 + genesis.max_growths()]);
        rules.restore_points = 0;
        rules.round_ms = round_ms;
        let stored = StorageBounds::usual(&rules, &rules.first_charter, members.max(1));
        let weights_bytes = plan.dims.trainable_parameters().saturating_mul(4);
        // It keeps one snapshot and the steps since, which go on while the next one is agreed and
        // written. Counting an update for each step errs on the safe side.
        let own = StorageBounds { updates: 3 * rules.snapshot_rounds, snapshots: 2, ..stored };
        let round_bytes = step_bytes.saturating_add(update_bytes);
        let node = NodeFootprint::new(own, members, round_bytes, weights_bytes);
        let buffer_bytes = weights_bytes.min(VOLUNTEER_BUFFER_BYTES);
        let join_bytes = snapshot_bytes.saturating_add(frozen_file_bytes(&plan.dims));
        Ok(Self {
            trainer: RankMemory::predict(&job, &RankPosition::single_rank(&plan.dims)),
            node_bytes: (VOLUNTEER_BASE_BYTES + buffer_bytes)
                .saturating_add(stored.ledger_bytes.saturating_mul(3)),
            disk_bytes: node.disk_bytes.saturating_add(join_bytes),
            join_bytes,
            step_bytes,
            update_bytes,
        })
    }

    /// Its host memory if it trains on a GPU, which needs `trainer.on_device()`.
    pub fn host_bytes(&self) -> u64 {
        self.node_bytes.saturating_add(self.trainer.on_host())
    }

    /// Its memory if it trains on the CPU.
    pub fn cpu_bytes(&self) -> u64 {
        self.node_bytes.saturating_add(self.trainer.total())
    }
}

/// What a node needs, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct NodeFootprint {
    /// One slab of the outer state, a block of every update for each thread, network buffers, and
    /// three copies of the ledger. It does not grow with the model beyond a slab.
    pub memory_bytes: u64,
    /// Updates, snapshots and the ledger.
    pub disk_bytes: u64,
    /// The encoded ledger.
    pub ledger_bytes: u64,
}

impl NodeFootprint {
    /// For a node that stores `bounds`, given the sizes of one update and of one snapshot.
    pub fn new(
        bounds: StorageBounds,
        members: u64,
        update_bytes: u64,
        snapshot_bytes: u64,
    ) -> Self {
        let sum = |terms: [(u64, u64); 3]| {
            terms
                .iter()
                .fold(0, |sum: u64, (n, bytes)| sum.saturating_add(n.saturating_mul(*bytes)))
        };
        let StorageBounds { updates, snapshots, ledger_bytes } = bounds;
        Self {
            memory_bytes: sum([(1, BASE_BYTES), (members, BYTES_PER_MEMBER), (3, ledger_bytes)]),
            disk_bytes: sum([
                (updates, update_bytes),
                (snapshots, snapshot_bytes),
                (1, ledger_bytes),
            ]),
            ledger_bytes,
        }
    }

    /// The threads with which a node aggregates the updates of `members` members. Each holds up to
    /// 1 MiB of every update.
    pub fn threads(members: usize) -> usize {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        (128 / members.max(1)).clamp(1, cores.min(16))
    }
}

/// About the size of the base model that every node of a LoRA federation keeps, in bytes.
/// 0 without LoRA.
pub fn frozen_file_bytes(dims: &Dims) -> u64 {
    dims.lora.map_or(0, |_| dims.parameters().saturating_mul(4))
}

/// The size in bytes of `elements` elements, without framing, if a block takes `block_bytes`.
fn coded_bytes(block_bytes: usize, elements: u64) -> u64 {
    let bytes = u128::from(elements) * block_bytes as u128 / BLOCK as u128;
    u64::try_from(bytes).unwrap_or(u64::MAX)
}
