//! [`verify`] checks the hashes, signatures and proofs of whatever has some, and replays nothing.

mod checkpoints;
mod contents;
mod export;
mod hugging_face;

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_run::job::{Error, PathKind};
use rustix::io::Errno;
use serde::Serialize;
use serde_json::{Value, json};

pub use self::contents::read_inclusion_proof;
pub use self::export::FoundExport;
pub use self::hugging_face::HuggingFaceSummary;

/// Something that you got from a source that you trust. Without one, a verification shows only
/// that the files are consistent with each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrustAnchor {
    /// The last hash of a run's receipts, a state hash, the hash of an export's manifest or of
    /// another model's weights, a dataset's root or the key that has signed it, or the
    /// hash of a federation.
    Hash(Hash),
    /// The genesis file of a federation.
    Genesis(PathBuf),
}

/// What [`verify`] has found.
#[derive(Debug)]
#[non_exhaustive]
pub struct Verification {
    /// What the path holds.
    pub kind: PathKind,
    /// Values that identify it, such as `state_hash` or `root`, with their names.
    pub facts: Vec<(&'static str, Value)>,
    /// What was checked, and what was not.
    pub checks: Vec<Check>,
}

/// One part of a [`Verification`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Check {
    /// Its result.
    pub outcome: VerifyOutcome,
    /// What it is about, and what it has found.
    pub text: String,
    /// The error that explains a failure.
    pub cause: Option<Diagnostic>,
}

/// The result of a [`Check`], ordered from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum VerifyOutcome {
    /// It holds.
    Verified,
    /// It is outside of what a verification of this path can show.
    NotCovered,
    /// It should be checked, but something that this needs is missing.
    Inconclusive,
    /// It does not hold.
    Invalid,
}

/// Checks the hashes, signatures and proofs of whatever `path` holds, and lists what they do not
/// cover. It replays no training.
///
/// # Errors
/// If the path cannot be read or holds nothing to verify, or if `trust` does not apply to it. A
/// mismatch is not an error: see [`Verification::outcome`].
pub fn verify(path: impl AsRef<Path>, trust: Option<&TrustAnchor>) -> Result<Verification, Error> {
    let path = path.as_ref();
    let export = FoundExport::find(path)?;
    let kind = export.as_ref().map_or_else(|| PathKind::resolve(path), |it| Ok(it.kind))?;
    let hash = || trust.map(|anchor| anchor.hash_for(path, kind)).transpose();
    let mut found = Verification { kind, facts: Vec::new(), checks: Vec::new() };
    if let Some(export) = export {
        export.verify(path, hash()?, &mut found)?;
        return Ok(found);
    }
    match kind {
        PathKind::Run => checkpoints::verify_run(path, hash()?, &mut found)?,
        PathKind::Checkpoint => checkpoints::verify_checkpoint(path, hash()?, &mut found)?,
        PathKind::ReceiptLog => checkpoints::verify_receipt_log(path, hash()?, &mut found)?,
        PathKind::Dataset => contents::verify_dataset(path, hash()?, &mut found)?,
        PathKind::InclusionProof => contents::verify_inclusion_proof(path, hash()?, &mut found)?,
        PathKind::Gguf => return Err(Error::no_manifest(path)),
        PathKind::HuggingFaceModel | PathKind::Adapter => {
            hugging_face::verify_model(path, hash()?, &mut found)?;
        }
        PathKind::Member
        | PathKind::Archive
        | PathKind::Chain
        | PathKind::FraudProof
        | PathKind::Genesis
        | PathKind::Invitation => {
            super::federation::verify_record(path, trust, &mut found)?;
        }
        _ => {
            let problem = match kind {
                PathKind::Demo | PathKind::Runs => "so name one of those",
                PathKind::Stream => "so save its contents to a file first",
                PathKind::Completion => "which only a replay can check",
                _ => "which has no hashes, signatures or proofs to verify",
            };
            return Err(kind.refuse(path, problem).into());
        }
    }
    Ok(found)
}

impl TrustAnchor {
    /// Its hash, for a `path` that does not belong to a federation.
    #[doc(hidden)]
    pub fn hash_for(&self, path: &Path, kind: PathKind) -> Result<Hash, Error> {
        match self {
            Self::Hash(hash) => Ok(*hash),
            Self::Genesis(_) => {
                let remedy = "so pass a hash of 64 hexadecimal digits and not a file";
                Err(Error::invalid(
                    &named("trust"),
                    format!("{} is {kind}, {remedy}", path.display()),
                ))
            }
        }
    }
}

impl Verification {
    /// The verdict: the worst outcome of its checks. It is never [`VerifyOutcome::NotCovered`].
    pub fn outcome(&self) -> VerifyOutcome {
        let outcomes = self.checks.iter().map(|check| check.outcome);
        let decisive = outcomes.filter(|outcome| *outcome != VerifyOutcome::NotCovered);
        decisive.max().unwrap_or(VerifyOutcome::Inconclusive)
    }

    pub(crate) fn add_fact(&mut self, name: &'static str, value: impl Serialize) {
        self.facts.push((name, json!(value)));
    }

    pub(crate) fn add(&mut self, outcome: VerifyOutcome, text: impl Into<String>) {
        self.checks.push(Check { outcome, text: text.into(), cause: None });
    }

    pub(crate) fn add_failure(
        &mut self,
        outcome: VerifyOutcome,
        text: impl Into<String>,
        cause: impl Into<Diagnostic>,
    ) {
        self.checks.push(Check { outcome, text: text.into(), cause: Some(cause.into()) });
    }

    /// Records that reading `path` has failed. That is damage, unless another release has written
    /// it, or the operating system has refused to read a file that exists.
    pub(crate) fn add_damage(&mut self, path: &Path, cause: impl Into<Diagnostic>) {
        let cause = cause.into();
        let is_unreadable = cause.errno().is_some_and(|errno| errno != Errno::NOENT);
        let path = path.display();
        let (outcome, state) = match is_unreadable {
            _ if cause.is_from_other_release() => (VerifyOutcome::Inconclusive, "another format"),
            true => (VerifyOutcome::Inconclusive, "unreadable"),
            false => (VerifyOutcome::Invalid, "DAMAGED"),
        };
        self.add_failure(outcome, format!("{path}: {state}"), cause);
    }
}
