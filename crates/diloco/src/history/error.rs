//! Why the outer state cannot be computed.

use std::io;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::{Diagnose, Diagnostic, OtherVersion};
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_base::validation::ValidationErrors;

use crate::codec;

/// A failure to read the history, or to advance the outer state.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnose())]
pub enum Error {
    /// The genesis file has an adapter, but no weights.
    NoBaseModel,
    /// The genesis file is not valid.
    Genesis(ValidationErrors),
    /// A file of the history has not arrived yet, or has been pruned.
    Missing { path: PathBuf },
    /// A file of the history has the wrong contents.
    Damaged { path: PathBuf, what: &'static str },
    /// Another release has written a file of the history.
    OtherVersion { path: PathBuf, versions: OtherVersion },
    /// A counted update cannot be decoded.
    InvalidUpdate { path: PathBuf, source: codec::Error },
    /// A snapshot belongs to another federation.
    OtherFederation { path: PathBuf },
    /// A round does not continue the outer state.
    OutOfOrder {
        /// The round that was given.
        round: u64,
        /// The one that the state needs.
        next: u64,
    },
    /// A volunteer's history has a round whose outer step follows only from its updates.
    Uncoded {
        /// The round, from 0.
        round: u64,
    },
    /// The steps in a volunteer's history do not lead to the weights that the members have named.
    NotAgreed {
        /// The round, from 0.
        round: u64,
    },
    /// The model has no such tensor, or the tensor is shorter.
    NoSuchWeights {
        /// Its index in the canonical order.
        tensor: usize,
        range: std::ops::Range<usize>,
    },
    /// A rank's slice of the outer state does not fit in memory.
    LittleMemory {
        /// Weights of the model.
        parameters: u64,
        /// The memory that it needs.
        needed_mib: u64,
        /// The memory that is free.
        free_mib: u64,
    },
    /// A bundle is not in the history.
    NotFetched(PathBuf, super::BundleState),
    /// The index of a bundle is malformed or too long.
    InvalidIndex,
    /// This file cannot be part of a bundle.
    InvalidBundleFile(String),
    /// A file cannot be read or written.
    Files(#[from] files::Error),
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::NoBaseModel => {
                Diagnostic::new("LoRA needs a trained model").with_remedy(format!(
                    "name one with {}",
                    named("Founder::model").with("MODEL").in_command("federation create")
                ))
            }
            Self::Genesis(errors) => {
                Diagnostic::new(format!("the genesis file is not valid\n  {errors:#}"))
            }
            Self::Missing { path } => Diagnostic::new(format!("{} is missing", path.display()))
                .with_remedy(
                    "restart the node, which fetches a recent file again, or copy it from another \
                     member. Only an archive keeps old rounds",
                ),
            Self::Damaged { path, what } => {
                Diagnostic::new(format!("{} is damaged: {what}", path.display())).with_remedy(
                    "restart the node, which fetches it again, or in an archive replace it with \
                     another member's copy",
                )
            }
            Self::OtherVersion { path, versions } => versions.diagnose().at(path.display()),
            Self::InvalidUpdate { path, source } => Diagnostic::from_error(source)
                .context(format!("{} is not a valid update", path.display())),
            Self::OtherFederation { path } => Diagnostic::new(format!(
                "{} belongs to another federation than the genesis file",
                path.display()
            )),
            Self::OutOfOrder { round, next } => Diagnostic::new(format!(
                "round {round} does not follow from the outer state before round {next}"
            )),
            Self::Uncoded { round } => {
                Diagnostic::new(format!("the outer step of round {round} is not coded"))
                    .with_remedy("a volunteer needs a later snapshot")
            }
            Self::NotAgreed { round } => Diagnostic::new(format!(
                "the weights before round {round} are not those that the members have agreed on"
            ))
            .with_remedy("join the run again to repair them, or use an invited member's directory"),
            Self::NoSuchWeights { tensor, range } => {
                Diagnostic::new(format!("the model has no elements {range:?} in tensor {tensor}"))
            }
            Self::LittleMemory { parameters, needed_mib, free_mib } => Diagnostic::new(format!(
                "the outer state of {parameters} parameters needs {needed_mib} MiB here, but \
                 {free_mib} MiB are free"
            ))
            .with_remedy("stop other programs, or use more hosts"),
            Self::NotFetched(path, state) => {
                Diagnostic::new(format!("{} is not here yet ({state})", path.display()))
                    .with_remedy(
                        "the node fetches it from the other members while it runs, and an archive \
                         must include it with its hidden files",
                    )
            }
            Self::InvalidIndex => Diagnostic::new(
                "its list of files is malformed, or has more than about 60,000 entries",
            ),
            Self::InvalidBundleFile(name) => Diagnostic::new(format!(
                "the file {name:?} cannot be shared: its name is not plain, or it is above 64 MiB \
                 (1 TiB for shards and weights)"
            )),
            Self::Files(error) => error.diagnose(),
        }
    }
}

impl Error {
    /// Whether a file is absent. In a running node's history, newer orders may not need it.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Missing { .. } | Self::NotFetched(..))
    }

    /// The file that is absent or has the wrong contents, if that is the error.
    pub fn lost_file(&self) -> Option<&Path> {
        match self {
            Self::Missing { path }
            | Self::Damaged { path, .. }
            | Self::InvalidUpdate { path, .. }
            | Self::OtherFederation { path } => Some(path),
            _ => None,
        }
    }

    /// Fails if the file at `path`, which begins with `start`, has another version than `tag`.
    pub(super) fn check_version(path: &Path, start: &[u8], tag: &[u8]) -> Result<(), Self> {
        let other = |versions| Self::OtherVersion { path: path.to_owned(), versions };
        super::check_tag(start, tag).map_err(other)
    }

    /// A failure to read `path`, which may have been removed meanwhile.
    pub(super) fn from_io(path: &Path, error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => Self::Missing { path: path.to_owned() },
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => {
                Self::Damaged { path: path.to_owned(), what: "it is too short" }
            }
            _ => files::Error::new("read", path)(error).into(),
        }
    }

    pub(super) fn from_update(path: &Path, error: codec::Error) -> Self {
        match error {
            codec::Error::Io { kind, source } => Self::from_io(path, io::Error::new(kind, source)),
            source => Self::InvalidUpdate { path: path.to_owned(), source },
        }
    }
}
