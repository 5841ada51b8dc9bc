//! The methods of the public API that reach from a run up to its audit.

use std::path::Path;

use super::{AuditReport, Error, Job, RunAudit, RunAuditOptions};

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
