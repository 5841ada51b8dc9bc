//! The outer loop between clusters: DiLoCo (Douillard et al. 2023, arXiv:2311.08105), in fragments
//! and overlapped with training where wanted (Streaming DiLoCo, arXiv:2501.18512).
//!
//! A cluster takes `inner_steps` steps from the outer weights and sends the difference (old minus
//! new, the pseudo-gradient). All clusters then move the outer weights by the same aggregate. The
//! arithmetic is bitwise deterministic: elementwise f32 without FMA, and f64 accumulation in a fixed
//! order (docs/ARITHMETIC.md, section 17). This module has no clock and no socket: a
//! [`RoundDriver`] drives a [`Cluster`] for training and for audit replay, and the simulator drives
//! many clusters over a virtual network.
//!
//! The schedule depends only on the number of inner steps and rounds. The exchange must deliver the
//! same set of updates to every cluster. [`aggregate_round`] drops invalid updates, identically on
//! every cluster, and calls the aggregation rule. Rules are stateful, so each fragment has its own.
//!
//! An update that does not count is not lost: it returns to the cluster's residual (error
//! feedback) and is sent with the next update. [`StepAssignment`] determines which data each
//! cluster reads, also when clusters join or leave.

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
pub use aggregate_round::AggregatedRound;
pub use aggregate_round::Rejection;
pub use aggregate_round::aggregate_round;
pub use assignment::StepAssignment;
pub use cluster::Cluster;
pub use cluster::ClusterSetup;
pub use cluster::NextAction;
pub use cluster::UnsentWork;
pub use config::Config;
pub use config::Optimizer;
pub use driver::AdvanceOutcome;
pub use driver::RoundDriver;
pub use driver::RoundHost;
pub use driver::RoundPhase;
pub use driver::StepRecord;
pub use driver::steps_before_segment;
pub use error::Error;
pub use exchange::Exchange;
pub use exchange::InMemoryExchange;
pub use exchange::Received;
pub use exchange::RoundResult;
pub use fragment::Fragment;
pub use fragment::{fragments, weights_layout};
pub use inner::InnerTrainer;
pub use load::Resume;
pub use outer::OuterState;
pub use outer::OuterStepStats;
pub use outer::outer_hash;
pub use own_state::keep_own_state_only;
pub use own_state::own_state_files;
pub use own_state::saved_model;
pub use own_state::saved_own_state_hash;
pub use own_state::verify_own_state;
pub use record::ContributionStats;
pub use record::RoundRecord;
pub use schedule::RoundSchedule;
pub use settings::Settings;
