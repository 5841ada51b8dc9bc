//! The errors of a job.

use std::fmt::{self, Debug, Display};
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::naming::{Name, named};
use neuroshard_base::shell::quote;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_base::{files, naming};
use neuroshard_collective as collective;
use neuroshard_data::DataError;
use neuroshard_formats::{checkpoint, export};
use neuroshard_kernels::backend;
use neuroshard_train::parallel::DoesNotFit;
use neuroshard_train::{self as train, run_audit};

use super::ModelError;
use super::model::did_you_mean;
use crate::{config, hub};

/// Why a job could not be opened, trained or audited.
///
/// The variants are the failures that a program may want to handle, and all others are
/// [`Error::Other`]. [`Diagnose::diagnose`] gives the message, the remedy and the blame of any.
#[derive(thiserror::Error)]
#[error("{}", self.diagnose())]
#[non_exhaustive]
pub enum Error {
    /// The config file or an override cannot be read, or is invalid on its own.
    Config(#[from] config::Error),
    /// Settings do not fit the dataset, the ranks or the run that they continue.
    InvalidSettings(#[from] ValidationErrors),
    /// The directory holds no run to resume. The second field is a run with a similar name.
    NothingToResume(PathBuf, Option<PathBuf>),
    /// A new run would overwrite another.
    RunExists {
        /// The directory of both runs.
        dir: PathBuf,
        /// What to do about it.
        remedy: String,
    },
    /// A resumed run has other values for settings that affect results.
    SettingsChanged {
        /// The directory of the run that was to be resumed.
        dir: PathBuf,
        /// One entry per setting, with its old and new value.
        differences: Vec<String>,
        /// What else can be done than to undo the change, as the end of a sentence.
        remedy: String,
    },
    /// The files given to a resumed run are not those that it began with.
    TextChanged {
        /// The directory of the run.
        run: PathBuf,
        /// The names of the files.
        data: String,
    },
    /// The checkpoint to start from does not exist, or has another tokenizer than the dataset.
    Model(#[from] ModelError),
    /// The run cannot be audited.
    RunAudit(#[from] run_audit::Error),
    /// The device is not available.
    Device(#[from] backend::Unavailable),
    /// The dataset cannot be read.
    Data(#[from] DataError),
    /// The model does not fit in the memory of the ranks.
    OutOfMemory(#[from] Box<DoesNotFit>),
    /// Training failed.
    Train(#[from] train::Error),
    /// A federation cannot be founded, or one of its members has failed.
    Federation(#[from] super::FederationError),
    /// Any other failure. With several ranks, that includes any failure of one rank that the others
    /// have learned of; [`Diagnostic::origin`] then names it.
    Other(#[from] Diagnostic),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::NothingToResume(dir, similar) => Diagnostic::new(format!(
                "there is no run in {} to resume{}\n  {or_start} starts one if there is \
                 none",
                dir.display(),
                did_you_mean(similar.as_deref()),
                or_start = named("resume_or_start")
            )),
            Self::RunExists { dir, remedy } => {
                Diagnostic::new(format!("{} holds a run already", dir.display()))
                    .with_remedy(remedy)
            }
            Self::SettingsChanged { dir, differences, remedy } => Diagnostic::new(format!(
                "{} has different settings: {}",
                dir.display(),
                differences.join("; ")
            ))
            .with_remedy(format!("undo the change{remedy}")),
            Self::TextChanged { run, data } => Diagnostic::new(format!(
                "{data}: not the text that {} began with; it has changed, or it is another one",
                run.display()
            ))
            .with_remedy(format!(
                "to resume with the original text, leave out the files. To train on this text, \
                 start a new run with {out}, and add {from} {} to keep what the model has learned",
                quote(run),
                out = named("out"),
                from = named("from")
            )),
            Self::Config(error) => error.diagnose(),
            Self::InvalidSettings(error) => error.diagnose(),
            Self::Model(error) => error.diagnose(),
            Self::RunAudit(error) => error.diagnose(),
            Self::Device(error) => error.diagnose(),
            Self::Data(error) => error.diagnose(),
            Self::OutOfMemory(error) => error.diagnose(),
            Self::Train(error) => error.diagnose(),
            Self::Federation(error) => error.diagnose(),
            Self::Other(diagnostic) => diagnostic.clone(),
        }
    }
}

/// The whole report, because that is what a `main` that returns it prints.
impl Debug for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        Debug::fmt(&self.diagnose(), formatter)
    }
}

impl Error {
    /// An [`Error::InvalidSettings`] for one setting.
    #[doc(hidden)]
    pub fn invalid(key: &str, reason: impl Display) -> Self {
        ValidationErrors::single(key, reason).into()
    }

    /// A new run would start from this checkpoint of a differentially private run.
    #[doc(hidden)]
    pub fn private_parent(path: &Path) -> Self {
        Diagnostic::new(format!(
            "{} is from a private run, and a new run would not account for the privacy budget \
             that it has spent",
            path.display()
        ))
        .with_remedy(format!("resume that run ({}), or start from a public model", named("resume")))
        .into()
    }

    /// The model at `path` has no manifest to check it against.
    #[doc(hidden)]
    pub fn no_manifest(path: &Path) -> Self {
        Diagnostic::new(format!(
            "{} has no manifest. A model that NeuroShard has exported comes with \
             provenance.json, or with NAME.gguf.provenance.json",
            path.display()
        ))
        .with_remedy("ask its author for that file")
        .into()
    }
}

/// A remedy that is a whole command: its `words`, and `options` whose values are quoted. To a
/// program that embeds the library, it names the options as the API does.
pub(super) fn command_with(words: &[&str], options: &[Name]) -> String {
    let options = Vec::from_iter(options.iter().map(ToString::to_string));
    match naming::program() {
        Some(_) => format!("{} {}", super::command_line(words), options.join(" ")),
        None => format!("{} with {}", words.join(" "), options.join(", ")),
    }
}

/// Lets `?` turn errors that no caller matches on into the variant `Other` of `$target`.
macro_rules! other_errors {
    ($target:ty: $($source:ty),+) => {$(
        impl From<$source> for $target {
            fn from(error: $source) -> Self {
                Self::Other(error.into())
            }
        }
    )+};
}
pub(super) use other_errors;

other_errors!(Error: checkpoint::Error, collective::Error, export::Error, files::Error);
other_errors!(Error: hub::HubError);
