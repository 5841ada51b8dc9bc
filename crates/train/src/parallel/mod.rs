//! Data parallelism, ZeRO and pipeline parallelism: what each rank computes and stores.
//!
//! The ranks form a mesh of pipeline stages by data-parallel ranks. A stage is a contiguous range
//! of layers. Its ranks split the S batch shards and partition the stage's state (ZeRO stages 1 to
//! 3, the last of which corresponds to FSDP; Rajbhandari et al. 2020, arXiv:1910.02054). None of
//! this affects results: the summation order depends only on S (docs/internals/arithmetic.md,
//! section 15).
//!
//! A rank's memory depends only on the job and its position, so layers are placed, or the job is
//! rejected, before any large allocation. `neuroshard plan` runs the same functions for
//! hypothetical machines (docs/internals/cost-model.md).

mod activations;
mod available;
mod budget;
mod config;
mod forecast;
mod frozen;
mod gpu_record;
mod launch_order;
mod matrices;
mod memory;
mod mesh;
mod pipeline;
mod placement;
mod remedy;
mod reserve;
mod search;
mod table;
mod tree;
mod wave;
mod zero;

pub use available::{allocatable_bytes, available_bytes, memory_of_ranks, total_bytes};
pub use budget::MemoryBudget;
pub use config::{Config, DEFAULT_SHARDS, Zero, default_shards, largest_divisor};
pub use forecast::{Forecast, MachineSpeeds};
pub use gpu_record::{GpuRecord, gpu_slowdown, slowdown_source};
pub(crate) use matrices::{GROUPS_IN_FLIGHT, direction_dtype};
pub use matrices::{LayerMatrix, matrix_groups};
pub use memory::{HostState, JobShape, RankMemory, RankPosition};
pub use mesh::{Mesh, MeshError, can_divide_shards, data_parallel_size};
pub(crate) use pipeline::micro_batches_ahead;
pub use pipeline::{MachineProfile, Pipeline};
pub use placement::{Placement, PlacementInput, SaveMode, StageCosts, place};
pub use remedy::{DoesNotFit, Remedy};
pub use reserve::gpu_reserve_bytes;
pub use search::{LAYOUT_KEYS, Layout, LayoutSearch};
pub use tree::tree_sum;
pub(crate) use tree::{TreeSum, tree_values};
pub(crate) use wave::Wave;
pub use zero::parts_of;
pub(crate) use zero::{BLOCK_ELEMENTS, ZeroLayout};
