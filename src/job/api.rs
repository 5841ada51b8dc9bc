//! The parts of the public API that reach from a run up to its audit, or to the server.

use std::path::Path;

use neuroshard_data::worker::WorkerRole;
use neuroshard_data::{PARQUET_WORKER, TEMPLATE_WORKER};
use neuroshard_serve::GRAMMAR_WORKER;

use super::{AuditReport, Error, GPU_WORKER, Job, RunAudit, RunAuditOptions, TRAIN_WORKER};

impl Job {
    /// Audits the run in the directory `run`: [`RunAudit::open`], then [`RunAudit::replay`].
    /// Collective.
    ///
    /// # Errors
    /// Those of the two. A difference is not an error: see [`AuditReport::verdict`].
    pub fn audit_run(
        run: impl AsRef<Path>,
        options: RunAuditOptions,
    ) -> Result<AuditReport, Error> {
        RunAudit::open(run, options)?.replay()
    }
}

/// Call this first in `main`, and return at once if the result is true.
///
/// NeuroShard starts the running executable again for work that may hang or exhaust the memory:
/// the self-test of a GPU, chat templates, schemas and Parquet files. In such a worker, this
/// function does the work and returns true. Otherwise it records that the executable can be one.
///
/// Without this call, the work runs in the calling process. A GPU kernel that hangs is then still
/// reported as an error, but it cannot be replaced by a simpler one.
pub fn run_worker() -> bool {
    WorkerRole::dispatch(&[
        GPU_WORKER,
        TRAIN_WORKER,
        GRAMMAR_WORKER,
        PARQUET_WORKER,
        TEMPLATE_WORKER,
    ])
}
