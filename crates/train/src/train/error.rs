//! Training errors.

use std::io;
use std::path::PathBuf;

use neuroshard_base::files;
use neuroshard_data::DataError;
use neuroshard_kernels::ops::OpError;

use super::{HardwareFault, StopReasons};
use crate::collective::RankFailure;
use crate::model::ModelError;
use crate::{checkpoint, collective, export};

/// A failure of training. Existing checkpoints stay intact.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A loss or gradient is infinite or NaN.
    #[error(
        "step {step}: {place}: the first value that is not finite. Repeating it gave the same \
         bits, so the cause is the data or the optimizer; start a new run with a \
         lower optim.lr or optim.clip. If this one has checkpoints, they are intact: use --from"
    )]
    NonFinite {
        /// The step that was being computed; the weights are those after the step before it.
        step: u64,
        /// Operation and layer.
        place: String,
    },
    /// A machine has corrupted data. All ranks have this error.
    #[error("{0}; resume without that hardware, and have it tested")]
    Hardware(HardwareFault),
    /// A signal came during a step, which has changed nothing. All ranks have this error.
    #[error("the step was abandoned after {0}")]
    Interrupted(StopReasons),
    #[error("the model failed")]
    Model(#[from] ModelError),
    /// An operation failed in the optimizer, or in a copy from or to the device.
    #[error("a trainer operation failed")]
    Optimizer(#[from] OpError),
    #[error("the data cannot be read")]
    Data(#[from] DataError),
    #[error("checkpoint")]
    Checkpoint(#[from] checkpoint::Error),
    /// The base model of a LoRA adapter is missing, or is another model.
    #[error(
        "{}: the adapter's base model is not here ({why}); import that model again, or find its \
         run, and copy its checkpoint directory to this path",
        .path.display()
    )]
    NoBaseModel {
        /// Where it should be.
        path: PathBuf,
        /// What was found instead.
        why: String,
    },
    /// A private run has lost its secret.
    #[error(
        "{} is missing or damaged: without it, repeated steps would reveal more than was promised; \
         restore it, or start a new run",
        .path.display()
    )]
    NoPrivacySecret { path: PathBuf },
    /// The run directory already holds a run.
    #[error(
        "{} holds a run already; continue it with --resume, or choose another run.dir; a \
         federation's member runs with `neuroshard federation start`",
        .path.display()
    )]
    RunExists { path: PathBuf },
    /// Another process trains the run.
    #[error(
        "{} is being trained by {owner}; stop that process or wait for it; `neuroshard report` \
         shows its progress",
        .path.display()
    )]
    RunBusy {
        path: PathBuf,
        /// Which process, and where.
        owner: String,
    },
    /// The run directory contains unrelated files.
    #[error(
        "{} has {name} and no run; choose a directory that is empty or does not exist",
        .path.display()
    )]
    DirInUse {
        path: PathBuf,
        /// One of its files.
        name: String,
    },
    /// The checkpoint belongs to a different plan.
    #[error(
        "{} belongs to another plan and cannot be resumed with this one: {}; undo the change, \
         or start a new run from it with --from",
        .path.display(), .differences.join("; ")
    )]
    PlanMismatch {
        path: PathBuf,
        /// For each difference: the key, its saved value and its current value.
        differences: Vec<String>,
    },
    /// No checkpoint of the run can be read, though there are some.
    #[error(
        "none of the checkpoints in {} is complete; restore one, or remove them all to start over",
        .path.display()
    )]
    NoValidCheckpoint {
        /// The directory of checkpoints.
        path: PathBuf,
        /// The error of the newest one.
        source: checkpoint::Error,
    },
    /// Communication between ranks failed.
    #[error("step {step}: {source}; the checkpoints are intact: start again with --resume")]
    Exchange {
        /// The step in flight, or the last one, if the failure came between steps.
        step: u64,
        source: collective::Error,
    },
    /// Communication between ranks failed outside of a step.
    #[error(transparent)]
    Collective(#[from] collective::Error),
    /// This rank's own failure, which all other ranks have been told about.
    #[error(transparent)]
    ThisRankFailed(Box<Error>),
    /// Another rank failed (the first, if several did); it reports its own error.
    #[error(transparent)]
    OtherRankFailed(#[from] RankFailure),
    /// The ranks of a job disagree on something that must be equal.
    #[error("{}", differs(what, ranks, *alike))]
    RanksDiffer {
        /// The difference, and the remedy.
        what: &'static str,
        /// The ranks that differ.
        ranks: Vec<usize>,
        /// How many others agree among themselves; 0 if no majority does.
        alike: usize,
    },
    /// The state of a larger model does not fit into this machine.
    #[error(
        "the larger model needs {} MiB of memory, and {} are free; choose a smaller one, or a \
         machine with more memory",
        .needed.div_ceil(1 << 20), .free >> 20
    )]
    TooLittleMemory {
        /// Bytes of its weights and moments.
        needed: u64,
        /// Bytes that are free.
        free: u64,
    },
    /// The receipts of a run are damaged, or from another version.
    #[error("{}, line {line}: {why}", .path.display())]
    Receipts {
        path: PathBuf,
        /// The line, from 1.
        line: usize,
        why: String,
    },
    /// A Hugging Face directory could not be written.
    #[error(transparent)]
    Export(#[from] export::Error),
    /// A file of the run directory cannot be used.
    #[error("cannot {doing} {}", .path.display())]
    File { doing: &'static str, path: PathBuf, source: io::Error },
}

impl Error {
    /// An [`Error::File`]; for `map_err`.
    pub(super) fn file(
        doing: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { doing, path, source }
    }
}

impl collective::RankError for Error {
    fn once_agreed(self, is_first: bool, first: RankFailure) -> Self {
        if is_first { Self::ThisRankFailed(Box::new(self)) } else { first.into() }
    }
}

fn differs(what: &str, ranks: &[usize], alike: usize) -> String {
    let list = ranks.iter().map(usize::to_string).collect::<Vec<_>>().join(", ");
    let (noun, verb) = if ranks.len() == 1 { ("rank", "has") } else { ("ranks", "have") };
    let others = match alike {
        0 => "the others, which are not a majority,".to_owned(),
        1 => "the one other rank".to_owned(),
        n => format!("the {n} others"),
    };
    format!("{noun} {list} {verb} {what} than {others}")
}

impl From<HardwareFault> for Error {
    fn from(fault: HardwareFault) -> Self {
        Self::Hardware(fault)
    }
}

impl From<files::Error> for Error {
    fn from(files::Error { doing, path, source }: files::Error) -> Self {
        Self::File { doing, path, source }
    }
}
