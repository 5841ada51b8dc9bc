//! What the rest of the library calls in `federation/`, for a build without that cargo feature.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_train::train::provenance::{ChainSummary, FederationOrigin};

use super::{Error, MemberWeights, PathKind};

/// A member's directory, which this build cannot read.
pub struct UnsupportedMember(PathBuf);

pub use UnsupportedMember as NodeDir;

impl UnsupportedMember {
    pub fn new(path: &Path) -> Self {
        Self(path.to_owned())
    }

    pub fn write_weights(&self, _run: &Path, _weights: MemberWeights) -> Result<u64, Error> {
        Err(PathKind::Member.needs_federation(&self.0).into())
    }

    pub fn summarize_chain(&self, _rounds: u64) -> Result<Option<ChainSummary>, Error> {
        Err(PathKind::Member.needs_federation(&self.0).into())
    }

    pub fn write_tokenizer(&self) -> Result<PathBuf, Error> {
        Err(PathKind::Member.needs_federation(&self.0).into())
    }
}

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
