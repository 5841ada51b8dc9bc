//! What the rest of the library calls in `federation/`, for a build without that cargo feature.

use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_train::train::provenance::FederationOrigin;

use super::PathKind;

pub fn warn_of_missing_history(_dir: &Path, _origin: &FederationOrigin) {}

pub fn has_invitation(_text: &str) -> bool {
    false
}

impl PathKind {
    /// The error for `path`, which holds this part of a federation.
    pub(crate) fn needs_federation(self, path: &Path) -> Diagnostic {
        Diagnostic::new(format!(
            "{} is {self}, which needs the cargo feature `federation`",
            path.display()
        ))
        .with_remedy("rebuild without --no-default-features")
    }
}
