//! Training within one cluster, whose ranks trust each other.
//!
//! * [`weights`], [`provenance`]: stored models, and where they come from.
//! * [`parallel`]: the device mesh, ZeRO partitions, the placement of layers on ranks and on pools,
//!   and forecasts of memory and time.
//! * [`defaults`]: the optimizer's defaults, each with its reason.
//! * [`privacy`]: the accountant of differential privacy.
//! * [`run_audit`]: the replay of a run's segments.
//! * [`mod@bench`]: the profiler of a step's operations, the roofline, and the statistics that
//!   compare two results.
//!
//! It knows nothing about federations, starts no async runtime, and computes through a `&dyn
//! Kernels` instead of choosing a device. A result may not depend on the number of ranks.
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
//!    every rank makes the same decisions from the same numbers. It also carries the checksums with
//!    which `integrity/` finds faulty hardware.
//! 4. The update is skipped if the loss or gradient norm spikes.
//! 5. AdamW or Muon updates the weights. With ZeRO, each rank updates only its partition.
//!
//! To follow a batch to the new weights, read `step.rs` · `schedule/depth_first.rs` ·
//! `passes/model_stage.rs` · `passes/gradients.rs` · `optimizer/update.rs`.
//!
//! If one rank fails, all ranks agree on the failure before any of them waits for the others.

pub mod bench;
mod communication;
pub mod defaults;
mod error;
mod growth;
mod integrity;
mod memory;
mod norms;
mod observer;
mod optimizer;
pub mod parallel;
mod passes;
mod persistence;
pub mod privacy;
mod private;
pub mod provenance;
mod run;
pub mod run_audit;
mod schedule;
mod settings;
mod signals;
mod step;
mod trainer;
pub mod weights;

pub use communication::agree::{all_reduce_or, check_equal};
pub use communication::timeouts::Timeouts;
pub use communication::weight_ranges::WeightRange;
pub use error::Error;
pub use growth::{grow_run, settle_growth};
pub use integrity::checksums::Checksums;
pub use integrity::fault::{FaultKind, HardwareFault, RankLocation};
pub use memory::{peak_resident_bytes, resident_bytes};
pub use observer::{Observer, SilentObserver, TrainEvent};
pub use optimizer::decision::{StepMeans, StepSums, StepUpdate};
pub use optimizer::loss_spike::LossSpikeDetector;
pub use optimizer::update::WeightSteps;
pub use passes::answer_endings::AnswerEndings;
pub use passes::evaluate::{EvalOutcome, evaluate, evaluate_sources};
pub use passes::tally::{Evaluation, LossTally, TextEvaluation};
pub use persistence::attachments::{
    adapt as adapt_attachments, context_length, keep_context, merge as merge_attachments,
    warn_of_adapter_context, warn_of_adapter_stop_tokens,
};
pub use persistence::base_model::BaseModel;
pub use persistence::parent::Parent;
pub use persistence::receipts::{SegmentReceipt, SegmentReceiptHead, SegmentReceiptLog};
pub use persistence::resume::{expected_weights, saved_dims, state_table};
pub use persistence::run_dir::{check_unused, start_trainer};
pub use private::{
    Disclosure, PoissonSampler, PrivacyConfig, PrivacySecret, PrivacyStatement, PrivateBatch,
    PrivateTraining,
};
pub use run::{RunEnding, RunOutcome, run};
pub use settings::config::{Config, Numerics, Run, default_seq_len};
pub use settings::facts::SettingFacts;
pub use settings::identity::{
    ARITHMETIC_KEY, check_arithmetic, hash_settings, is_part_of_job, is_retired,
};
pub use settings::plan::{MAX_STEPS, Plan, PlanSections, default_micro_batch, gpu_micro_batch};
pub use settings::setup::{FaultPolicy, RunSetup, StartMode};
pub use signals::{StopReasons, StopSignal};
pub use step::StepOutcome;
pub use trainer::Trainer;
