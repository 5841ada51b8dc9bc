//! The outer loop between clusters: DiLoCo (Douillard et al. 2023, arXiv:2311.08105), optionally
//! overlapped with training (as in Streaming DiLoCo, arXiv:2501.18512).
//!
//! A [`Cluster`] takes `inner_steps` steps from the outer weights and sends the pseudo-gradient
//! (old minus new). [`aggregate_round`] combines the updates, and the [`OuterState`] moves by the
//! aggregate. The arithmetic is bitwise deterministic: elementwise f32 without FMA
//! (docs/internals/arithmetic.md, section 17). Each rank does all of this only for its own slice.
//!
//! A cluster trains in *spans*, each of which starts from the outer weights with zero optimizer
//! state. Every update is thus a pure function of public data, and only a replay
//! saves state. There is no clock and no socket either: `member` drives one cluster for training
//! and audits, and the simulator drives many.

mod aggregate_round;
mod anchor;
mod assignment;
mod cluster;
mod config;
mod error;
mod inner;
mod optimizer;
mod partition;
mod settings;

pub use aggregate_round::{Received, aggregate_round};
pub use assignment::StepAssignment;
pub use cluster::Cluster;
pub(crate) use cluster::execution_hasher;
pub use config::Config;
pub use error::Error;
pub use inner::{InnerTrainer, RankPlace};
pub(crate) use optimizer::OuterPart;
pub use optimizer::{OuterRates, OuterSource, OuterState};
pub use partition::{SlabPartition, weights_layout};
pub(crate) use settings::lr_sum;
pub use settings::{Settings, scheduled_lr};
