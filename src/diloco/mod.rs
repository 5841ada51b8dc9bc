//! The outer loop between clusters: DiLoCo (Douillard et al. 2023, arXiv:2311.08105), optionally in
//! fragments and overlapped with training (Streaming DiLoCo, arXiv:2501.18512).
//!
//! A cluster takes `inner_steps` steps from the outer weights and sends the pseudo-gradient (old
//! minus new). All clusters then move the outer weights by the same aggregate. The arithmetic is
//! bitwise deterministic: elementwise f32 without FMA, and f64 accumulation in a fixed order
//! (docs/ARITHMETIC.md, section 17). There is no clock and no socket here: a [`RoundDriver`] drives
//! a [`Cluster`] for training and audit replay, and the simulator drives many of them.
//!
//! The schedule depends only on the number of inner steps and rounds. The exchange must deliver the
//! same set of updates to every cluster. [`aggregate_round`] drops invalid updates, identically on
//! every cluster, and calls the aggregation rule.
//!
//! An update that does not count returns to the cluster's residual (error feedback) and is sent
//! with the next one. [`StepAssignment`] determines which data each cluster reads.

mod aggregate_groups;
mod aggregate_round;
mod assignment;
mod cluster;
mod config;
mod driver;
mod error;
mod exchange;
mod fragment;
mod growth;
mod inner;
mod load;
mod manifest;
mod outer;
mod own_state;
mod record;
mod reduce;
mod round_end;
mod save;
mod schedule;
mod settings;
mod tensors;

pub use aggregate_groups::aggregate_groups;
pub use aggregate_round::{AggregatedRound, Rejection, aggregate_round};
pub use assignment::StepAssignment;
pub use cluster::{Cluster, ClusterSetup, NextAction, UnsentWork};
pub use config::{Config, Optimizer};
pub use driver::{
    AdvanceOutcome, InnerStep, RoundDriver, RoundHost, RoundPhase, steps_before_segment,
};
pub use error::Error;
pub use exchange::{Exchange, InMemoryExchange, Received, RoundResult};
pub use fragment::{Fragment, fragments, weights_layout};
pub use inner::InnerTrainer;
pub use load::Resume;
pub use outer::{OuterState, OuterStepStats, outer_hash};
pub use own_state::{
    keep_own_state_only, own_state_files, saved_model, saved_own_state_hash, verify_own_state,
};
pub use record::{ContributionStats, RoundRecord};
pub use schedule::RoundSchedule;
pub use settings::Settings;
