//! The run directory: the files that `train` writes and other commands read.
//!
//! [`RunFolder`] defines the layout. A [`MetricsRecord`] is one line of `metrics.jsonl`;
//! [`StepLog`] appends lines and [`TailReader`] follows them. `device.json` holds a
//! [`DeviceRecord`]. [`EventFile`] mirrors the metrics for TensorBoard.

mod config;
mod folder;
mod log;
mod record;
mod tail;
mod tensorboard;

pub use config::Config;
pub use folder::DeviceRecord;
pub use folder::RunFolder;
pub use log::StepLog;
pub use log::last_eval_step;
pub use log::read_json_line;
pub use record::EvalRecord;
pub use record::MetricsRecord;
pub use record::StepRecord;
pub use tail::FileChange;
pub use tail::NewLines;
pub use tail::TailReader;
pub use tensorboard::EventFile;
