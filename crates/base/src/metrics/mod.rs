//! The run directory: the files that `train` writes and other commands read.
//!
//! [`RunDir`] defines the layout. A [`MetricsRecord`] is one line of `metrics.jsonl`;
//! [`StepLog`] appends lines. `device.json` holds a [`DeviceRecord`].
//! [`EventFile`] mirrors the metrics for TensorBoard. [`read_scores`] gives each evaluation as a
//! [`TextScore`], which can be compared with another.

mod config;
mod dir;
mod estimate;
mod log;
mod record;
mod samples;
mod score;
mod tensorboard;

pub use config::Config;
pub use dir::{DeviceRecord, RunDir};
pub use estimate::{Difference, Estimate, Metric};
pub use log::{StepLog, heldout_losses};
pub use record::{
    EvalRecord, MetricsRecord, NormsRecord, SourceEvalRecord, StepRecord, TaskEvalRecord,
};
pub use samples::{ItemResults, Samples, SequenceLosses};
pub use score::{SamplesRecord, TextScore, read_scores};
pub use tensorboard::EventFile;
