//! Data parallelism, ZeRO and pipeline parallelism: what each rank computes and stores.
//!
//! The ranks form a mesh of pipeline stages by data-parallel ranks. A stage is a contiguous range
//! of layers. Its ranks split the S batch shards and partition the stage's state (ZeRO stages 1 to
//! 3, the last of which corresponds to FSDP; Rajbhandari et al. 2020, arXiv:1910.02054). None of
//! this affects results: the summation order depends only on S (docs/reference/arithmetic.md,
//! section 15).
//!
//! A rank's memory depends only on the job and its position, so layers are placed, or the job is
//! rejected, before any large allocation. `neuroshard plan` runs the same functions for
//! hypothetical machines (docs/reference/cost-model.md).

mod activations;
mod available;
mod budget;
mod config;
mod forecast;
mod matrices;
mod memory;
mod mesh;
mod pipeline;
mod placement;
mod remedy;
mod search;
mod table;
mod tree;
mod wave;
mod zero;

pub use available::{available_bytes, memory_of_ranks, total_bytes};
pub use budget::MemoryBudget;
pub use config::{Config, DEFAULT_SHARDS, Zero, default_shards};
pub use forecast::{Forecast, MachineSpeeds, StageTraffic};
pub use matrices::matrix_owners;
pub use memory::{HostState, RankMemory, RankPosition, TrainingJob};
pub use mesh::{Mesh, MeshError, can_divide_shards, data_parallel_size};
pub use pipeline::{MachineProfile, Pipeline, PipelinePlacement, micro_batches_ahead};
pub use placement::{Placement, PlacementInput, StageCosts, place};
pub use remedy::DoesNotFit;
pub use search::{FastestPlacement, SearchError, find_fastest};
pub use tree::{TreeSum, tree_sum, tree_values};
pub use wave::Wave;
pub use zero::{BLOCK_ELEMENTS, ZeroLayout, parts_of};
