//! Training errors.

use std::io;
use std::path::PathBuf;

use neuroshard_base::diagnostic::{Blame, Diagnose, Diagnostic, OtherVersion, Section};
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_collective as collective;
use neuroshard_data::DataError;
use neuroshard_formats::{checkpoint, export};
use neuroshard_kernels::ops::OpError;
use neuroshard_model::ModelError;

use super::{HardwareFault, StopReasons};

/// A failure of training. Existing checkpoints stay intact.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnose())]
pub enum Error {
    /// A loss or gradient is infinite or NaN.
    NonFinite {
        /// The step that was being computed; the weights are those after the step before it.
        step: u64,
        /// Operation and layer.
        place: String,
    },
    /// A machine has corrupted data. All ranks have this error.
    Hardware(HardwareFault),
    /// A signal came during a step, which has changed nothing. All ranks have this error.
    Interrupted(StopReasons),
    Model(#[from] ModelError),
    /// An operation failed in the optimizer, or in a copy from or to the device.
    Optimizer(#[from] OpError),
    Data(#[from] DataError),
    Checkpoint(#[from] checkpoint::Error),
    /// The base model of a LoRA adapter is missing, or is another model.
    NoBaseModel {
        /// Where it should be.
        path: PathBuf,
        /// What was found instead.
        why: String,
    },
    /// A private run has lost its secret.
    NoPrivacySecret {
        path: PathBuf,
    },
    /// The run directory already holds a run.
    RunExists {
        path: PathBuf,
    },
    /// Another process trains the run.
    RunBusy {
        path: PathBuf,
        /// Which process, and where.
        owner: String,
    },
    /// The run directory contains unrelated files.
    DirInUse {
        path: PathBuf,
        /// One of its files.
        name: String,
    },
    /// The checkpoint belongs to a different plan.
    PlanMismatch {
        path: PathBuf,
        /// For each difference: the key, its saved value and its current value.
        differences: Vec<String>,
    },
    /// No checkpoint of the run can be read, though there are some.
    NoValidCheckpoint {
        /// The directory of checkpoints.
        path: PathBuf,
        /// The error of the newest one.
        source: checkpoint::Error,
    },
    /// Communication between ranks failed.
    Exchange {
        /// The step in flight, or the last one, if the failure came between steps.
        step: u64,
        source: collective::Error,
    },
    /// Communication between ranks failed outside of a step.
    Collective(#[from] collective::Error),
    /// A rank has failed, and all ranks have this error.
    RankFailed(#[from] Diagnostic),
    /// The ranks of a job disagree on something that must be equal.
    RanksDiffer {
        /// The difference, such as `other settings`.
        what: &'static str,
        remedy: &'static str,
        /// The ranks that differ.
        ranks: Vec<usize>,
        /// How many others agree among themselves; 0 if no majority does.
        alike: usize,
    },
    /// The receipts of a run are damaged.
    Receipts {
        path: PathBuf,
        /// The line, from 1.
        line: usize,
        why: String,
    },
    /// Another release has written a file of the run.
    Version {
        path: PathBuf,
        versions: OtherVersion,
    },
    /// A Hugging Face directory could not be written.
    Export(#[from] export::Error),
    /// A file of the run directory cannot be used.
    File {
        doing: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::NonFinite { step, place } => Diagnostic::new(format!(
                "step {step}: the first value that is not finite is in {place}. Repeating the step \
                 gave the same bits, so the cause is the data or the optimizer"
            ))
            .with_remedy(format!(
                "resuming would fail alike, so start a new run with a lower optim.lr or \
                 optim.clip. It can start {} any checkpoint of this one",
                named("from")
            ))
            .see(Section::Nan),
            Self::Hardware(fault) => Diagnostic::new(fault)
                .with_remedy("resume without that hardware, and have it tested")
                .see(Section::Hardware)
                .blaming(Blame::Machine),
            Self::Interrupted(reasons) => {
                Diagnostic::new(format!("the step was abandoned after {reasons}"))
            }
            Self::Model(error) => error.diagnose().context("the model failed"),
            Self::Optimizer(error) => error.diagnose().context("a trainer operation failed"),
            Self::Data(error) => error.diagnose().context("the data cannot be read"),
            Self::Checkpoint(error) => error.diagnose().context("checkpoint"),
            Self::NoBaseModel { path, why } => Diagnostic::new(format!(
                "{}: the adapter's base model is not here ({why})",
                path.display()
            ))
            .with_remedy(
                "find its run, and copy its checkpoint directory to this path. For a Hugging Face \
                 model, start another LoRA run from it, and copy the lora-base of that run",
            ),
            Self::NoPrivacySecret { path } => Diagnostic::new(format!(
                "{} is missing or damaged: without it, repeated steps would reveal more than was \
                 promised",
                path.display()
            ))
            .with_remedy("restore it, or start a new run"),
            Self::RunExists { path } => {
                Diagnostic::new(format!("{} holds a run already", path.display()))
                    .with_remedy(format!(
                        "continue it with {resume} {}, or name a new run with {out}",
                        path.display(),
                        resume = named("resume"),
                        out = named("out")
                    ))
                    .see(Section::Resume)
            }
            Self::RunBusy { path, owner } => {
                Diagnostic::new(format!("{} is being trained by {owner}", path.display()))
                    .with_remedy(
                        "stop that process or wait for it; `neuroshard status` shows its progress",
                    )
                    .see(Section::Resume)
            }
            Self::DirInUse { path, name } => {
                Diagnostic::new(format!("{} has {name} and no run", path.display()))
                    .with_remedy("choose a directory that is empty or does not exist")
                    .see(Section::Resume)
            }
            Self::PlanMismatch { path, differences } => Diagnostic::new(format!(
                "{} belongs to another plan and cannot be resumed with this one: {}",
                path.display(),
                differences.join("; ")
            ))
            .with_remedy(format!(
                "undo the change, or start a new run from it with {}",
                named("from")
            ))
            .see(Section::Resume),
            Self::NoValidCheckpoint { path, source } => source
                .diagnose()
                .context(format!("none of the checkpoints in {} is complete", path.display()))
                .with_remedy("restore one, or remove them all to start over")
                .see(Section::Resume),
            Self::Exchange { step, source } => {
                source.diagnose().at(format!("step {step}")).with_remedy(format!(
                    "the checkpoints are intact: start again with {}",
                    named("resume")
                ))
            }
            Self::Collective(error) => error.diagnose(),
            Self::RankFailed(failure) => failure.clone(),
            Self::RanksDiffer { what, remedy, ranks, alike } => {
                Diagnostic::new(differs(what, ranks, *alike))
                    .with_remedy(remedy)
                    .blaming(Blame::Ranks(ranks.clone()))
            }
            Self::Receipts { path, line, why } => {
                Diagnostic::new(format!("{}, line {line}: {why}", path.display()))
            }
            Self::Version { path, versions } => versions.diagnose().at(path.display()),
            Self::Export(error) => error.diagnose(),
            Self::File { doing, path, source } => {
                source.diagnose().context(format!("cannot {doing} {}", path.display()))
            }
        }
    }
}

impl Error {
    /// An [`Error::File`]; for `map_err`.
    pub(crate) fn file(
        doing: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { doing, path, source }
    }
}

fn differs(what: &str, ranks: &[usize], alike: usize) -> String {
    let list = ranks.iter().map(usize::to_string).collect::<Vec<_>>().join(", ");
    let (noun, verb) = if ranks.len() == 1 { ("rank", "has") } else { ("ranks", "have") };
    let others = match alike {
        0 => "the others".to_owned(),
        n => format!("the {n} others"),
    };
    let doubt = if alike == 0 { " (no majority shows which is right)" } else { "" };
    format!("{noun} {list} {verb} {what} than {others}{doubt}")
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
