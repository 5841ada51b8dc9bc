//! Looks at any path without checking anything.
//!
//! [`PathKind::detect`] says what a path holds, and [`RunStatus`] tells how a run is doing.

mod kind;
mod run_status;

pub use kind::{PathKind, checkpoints_directory, list_directory, pool_directory, resume_command};
pub use run_status::{RunState, RunStatus};
