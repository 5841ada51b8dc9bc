//! How ranks divide one training: who computes which shards and layers, and who owns what.
//!
//! The ranks form a mesh of `stages` x data ranks. A *stage* is a contiguous range of layers. The
//! data ranks of a stage divide the S logical shards of the batch and own parts of the stage's
//! state (ZeRO; Rajbhandari et al. 2020, arXiv:1910.02054). None of this changes a result: the
//! order of every sum depends only on the S shards (docs/ARITHMETIC.md, section 15).
//!
//! The memory of a rank depends only on the job and the rank's position. So before any large
//! allocation, the program can place the layers and refuse a job that does not fit. `neuroshard
//! plan` calls the same functions for machines that do not exist yet (docs/SCALING.md).

mod available;
mod config;
mod forecast;
mod matrices;
mod memory;
mod mesh;
mod placement;
mod plan;
mod remedy;
mod search;
mod stages;
mod table;
mod tree;
mod zero;

pub use available::{available_bytes, memory_of_ranks, total_bytes};
pub use config::{Config, DEFAULT_SHARDS, Zero, default_shards};
pub use forecast::{Forecast, MachineSpeeds, StageTraffic};
pub use matrices::matrix_owners;
pub use memory::{RankMemory, RankPosition, TrainingJob};
pub use mesh::{Mesh, MeshError, can_divide_shards, data_parallel_size};
pub use placement::{Placement, PlacementInput, StageCosts, place};
pub use plan::{BLOCK_ELEMENTS, parts_of};
pub use remedy::DoesNotFit;
pub use search::{FastestPlacement, SearchError, find_fastest};
pub use stages::even_stages;
pub use tree::{TreeSum, tree_sum, tree_values};
pub use zero::ZeroLayout;
