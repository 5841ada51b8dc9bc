//! What the other audits call in `federation/`, for a build without that cargo feature.

use std::path::Path;

use neuroshard_run::job::Error;

use super::{
    ArchiveAuditOptions, AuditEvent, AuditOutcome, ExportAudit, NamedInputs, TrustAnchor,
    Verification,
};

pub fn audit_archive(
    options: ArchiveAuditOptions<'_>,
    _export: Option<(&ExportAudit, &NamedInputs)>,
    _observer: &mut dyn FnMut(AuditEvent<'_>),
) -> Result<AuditOutcome, Error> {
    Err(options.kind.needs_federation(options.dir).into())
}

pub fn verify_record(
    path: &Path,
    _trust: Option<&TrustAnchor>,
    found: &mut Verification,
) -> Result<(), Error> {
    Err(found.kind.needs_federation(path).into())
}
