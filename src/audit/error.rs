//! Audit errors.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::ResultId;
use crate::crypto::Hash;
use crate::{files, train};

/// Why a run could not be audited, or a dispute not be judged. A mismatch is a result, not an
/// error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The path is not a directory.
    #[error("{0} is not a run directory")]
    NotARun(PathBuf),
    /// The receipt log does not exist.
    #[error(
        "{0} does not exist; train with --receipts to get one. A federation's model has no such \
         log: `neuroshard audit federation DIR` replays its spans from a node's directory"
    )]
    NoReceipts(PathBuf),
    /// The receipt log ends with this hash, not the published one.
    #[error("{0}: not the published receipts: their last hash is {1}")]
    NotPublished(PathBuf, Hash),
    /// The receipt log has no segments.
    #[error("{0}: no segment has been completed yet")]
    NoSegments(PathBuf),
    /// The step (first field) is outside the steps that the receipts cover.
    #[error("--step {0}: the receipts cover steps {1} to {2}")]
    StepNotCovered(u64, u64, u64),
    /// The settings differ from those of the receipts; one entry per setting.
    #[error("the receipts are for another job: {}", .0.join("; "))]
    OtherJob(Vec<String>),
    /// There is no checkpoint to start the replay from.
    #[error(
        "no checkpoint is left from which these steps can be replayed; a run that will be audited \
         should keep all of them: train.keep_checkpoints=0"
    )]
    NoStartState,
    /// The run has no checkpoint of the step that the evidence starts from.
    #[error("the state after step {0} is needed, and this run does not have it")]
    MissingState(u64),
    /// The state that the judge starts from is not the one in the receipts.
    #[error("the state after step {} is not the claimed one: {}", .0, super::Mismatch::list(.1))]
    WrongState(u64, Vec<super::Mismatch>),
    /// A trace or evidence file is damaged, or belongs to other steps, for this reason.
    #[error("cannot use {0}: {1}")]
    UnusableFile(PathBuf, String),
    /// The path for a trace or for evidence holds something else.
    #[error("{0} exists and is not {1}; choose another name")]
    Occupied(PathBuf, &'static str),
    /// The other machine's trace ends at this step and operation.
    #[error("{0} ends in step {1}, operation {2}; everything before that matches")]
    TraceEnds(PathBuf, u64, usize),
    /// The trace does not reach the disputed operation.
    #[error("the trace ends before the disputed operation")]
    TraceTooShort,
    /// The evidence lacks these results.
    #[error("the evidence is incomplete: it lacks {} results that the operation reads", .0.len())]
    Incomplete(BTreeSet<ResultId>),
    /// A result of this operation in the evidence is unreadable, or does not have the traced hash.
    #[error("cannot use the evidence: step {}, operation {} ({}): {}", .0.step, .0.call, .1, .2)]
    BadEvidence(ResultId, String, String),
    /// The evidence was collected against another trace.
    #[error("the evidence is about another trace; create it with `audit --compare` and this one")]
    OtherTrace,
    /// Neither the run nor the trace has the disputed operation.
    #[error("the evidence names an operation that does not exist")]
    NoSuchOperation,
    /// The judge's device is a GPU.
    #[error("the judge runs on the CPU; pass --set device.kind=cpu")]
    NotOnCpu,
    /// A file cannot be read or written.
    #[error(transparent)]
    File(#[from] files::Error),
    /// The replay failed.
    #[error(transparent)]
    Train(#[from] train::Error),
}
