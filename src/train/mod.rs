//! The inner loop: steps, evaluation, checkpoints, stop and resume.
//!
//! A run is a [`Plan`] (what to compute), a [`Trainer`] (weights and optimizer state; one step at a
//! time) and [`run()`] (the loop). It prints nothing: it reports to an [`Observer`].
//!
//! A step, on every rank ([`Trainer::step`] uses the same numbers):
//!
//! 1. Forward and backward of the rank's micro-batches. Gradients accumulate in token order within
//!    a batch shard, and in a binary tree across shards. Each layer's gradient starts its
//!    reduction as soon as it is complete.
//! 2. The reductions finish; they sum over all ranks in the order of the same tree.
//! 3. One small all-gather carries the losses, the squared gradient norms and the stop requests, so
//!    every rank makes the same decisions from the same numbers.
//! 4. The update is skipped if the loss or gradient norm spikes.
//! 5. AdamW or Muon updates the weights. With ZeRO, each rank updates only its partition.
//!
//! To follow a batch to the new weights, read `step.rs` · `schedule/depth_first.rs` ·
//! `model_stage.rs` · `gradients.rs` · `update.rs`.
//!
//! If one rank fails, all ranks agree on the failure before any of them waits for the others.

mod agree;
mod attachments;
mod bucket_comm;
mod comm;
mod config;
mod decision;
mod error;
mod evaluate;
mod flat;
mod gradients;
mod growth;
mod growth_config;
mod heldout;
mod hugging_face;
mod identity;
mod loss_spike;
mod loss_trend;
mod memory;
mod model_stage;
mod muon;
mod non_finite;
mod observer;
mod parent;
mod pipeline_peers;
mod plan;
mod private;
mod receipts;
mod resume;
mod run;
mod run_log;
mod save;
mod schedule;
mod setup;
mod signals;
mod state;
mod step;
mod step_reduction;
mod timeouts;
mod trainer;
mod update;
mod weight_gatherer;
mod weight_ranges;

pub use agree::{all_reduce_or, check_equal};
pub use attachments::{context_length, keep_context, merge as merge_attachments};
pub use config::{Config, Numerics, Profile, Run};
pub use decision::{StepMeans, StepSums, StepUpdate};
pub use error::Error;
pub use evaluate::{EvalOutcome, Evaluation, evaluate, evaluate_sources};
pub use growth::grow;
pub use growth_config::GrowthConfig;
pub use hugging_face::{ExportOptions, export_checkpoint};
pub use identity::{NOT_PART_OF_THE_JOB, is_part_of_job};
pub use loss_spike::{LossSpikeDetector, SpikeDecision};
pub use loss_trend::LossTrend;
pub use memory::{peak_resident_bytes, resident_bytes};
pub use observer::{Observer, SilentObserver, TrainEvent};
pub use parent::Parent;
pub use plan::{MAX_STEPS, Plan, PlanSections, default_micro_batch};
pub use private::{
    PoissonSampler, PrivacyConfig, PrivacySecret, PrivacyStatement, PrivateBatch, PrivateTraining,
    UpdateNoise,
};
pub use receipts::{ReceiptHead, Receipts, SegmentReceipt};
pub use resume::{expected_weights, saved_dims, state_table};
pub use run::{RunEnding, RunOutcome, check_unused, run};
pub use setup::{RunSetup, StartMode};
pub use signals::{StopReasons, StopSignal};
pub use step::StepOutcome;
pub use timeouts::Timeouts;
pub use trainer::Trainer;
pub use update::{SpanRate, WeightSteps};
pub use weight_ranges::WeightRange;
