//! The run directory: the files that `train` writes and other commands read.
//!
//! [`RunDir`] defines the layout. A [`MetricsRecord`] is one line of `metrics.jsonl`;
//! [`StepLog`] appends lines. `device.json` holds a [`DeviceRecord`].
//! [`EventFile`] mirrors the metrics for TensorBoard.

mod config;
mod dir;
mod log;
mod record;
mod tensorboard;

pub use config::Config;
pub use dir::{DeviceRecord, RunDir};
pub use log::{StepLog, heldout_losses};
pub use record::{EvalRecord, MetricsRecord, NormsRecord, SourceEvalRecord, StepRecord};
pub use tensorboard::EventFile;
