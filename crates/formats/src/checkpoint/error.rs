//! Checkpoint errors, each with its remedy.

use std::io;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::{Blame, Diagnose, Diagnostic, OtherVersion, Section};
use neuroshard_base::files;
use neuroshard_collective as collective;
use neuroshard_kernels::ops::OpError;

/// Why a checkpoint could not be written or read.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnose())]
pub enum Error {
    /// The staging copy of a checkpoint has another checksum than the training state.
    CorruptedCopy { ranks: Vec<usize> },
    /// A copy from or to the device failed.
    Device(#[from] OpError),
    /// An I/O operation failed.
    Io {
        doing: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A directory is not a checkpoint.
    NotACheckpoint { path: PathBuf },
    /// The manifest is malformed.
    Malformed { path: PathBuf, why: String },
    /// The checkpoint was written by a program with a different format version.
    Version { path: PathBuf, versions: OtherVersion },
    /// A file's length differs from the manifest.
    WrongSize { path: PathBuf, want: u64, got: u64 },
    /// Bytes differ from what was written.
    Corrupt { path: PathBuf, what: String },
    /// The checkpoint belongs to a different model.
    Mismatch {
        path: PathBuf,
        /// The first difference.
        what: String,
    },
    /// This rank does not see the same directory as rank 0.
    NotShared { path: PathBuf },
    /// A rank has failed, and all ranks have this error.
    RankFailed(#[from] Diagnostic),
    /// Communication between the ranks failed.
    Collective(#[from] collective::Error),
    /// The slices do not cover the tensor exactly.
    InvalidSlices { name: String, why: &'static str },
    /// A tensor cannot be saved as it is.
    NotHostF32 { name: String },
}

impl Diagnose for Error {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::CorruptedCopy { ranks } => Diagnostic::new(format!(
                "the state changed in the memory of ranks {ranks:?} while it was saved"
            ))
            .blaming(Blame::Machine),
            Self::Device(error) => {
                error.diagnose().context("cannot copy the state between a device and its host")
            }
            Self::Io { doing, path, source } => source.diagnose().context(format!(
                "cannot {doing} {}{}",
                path.display(),
                note(source)
            )),
            Self::NotACheckpoint { path } => Diagnostic::new(format!(
                "{} is not a checkpoint: it has no manifest.json",
                path.display()
            ))
            .with_remedy("name a directory such as runs/NAME/checkpoints/00000100")
            .blaming(Blame::Machine),
            Self::Malformed { path, why } => damaged(path, why),
            Self::Version { path, versions } => versions.diagnose().at(path.display()),
            Self::WrongSize { path, want, got } => {
                damaged(path, &format!("{got} bytes, should be {want}: truncated or overwritten"))
            }
            Self::Corrupt { path, what } => {
                damaged(path, &format!("{what} does not match its hash: bytes have changed"))
            }
            Self::Mismatch { path, what } => {
                Diagnostic::new(format!("{}: checkpoint of another model: {what}", path.display()))
                    .with_remedy(
                        "use the configuration it was made with (config.toml in the run directory)",
                    )
                    .see(Section::Resume)
            }
            Self::NotShared { path } => Diagnostic::new(format!(
                "{}: this host does not see what rank 0 has there",
                path.display()
            ))
            .with_remedy("put it on a file system that all hosts share, under the same path")
            .blaming(Blame::Machine),
            Self::RankFailed(failure) => failure.clone(),
            Self::Collective(error) => error.diagnose().context(
                "communication failed during a checkpoint; earlier checkpoints are untouched",
            ),
            Self::InvalidSlices { name, why } => {
                Diagnostic::new(format!("tensor {name}: {why}: this is a bug"))
            }
            Self::NotHostF32 { name } => {
                Diagnostic::new(format!("tensor {name} is not f32 in host memory"))
            }
        }
    }
}

impl Error {
    /// Whether a write has failed because of its files, so that the ranks can try another.
    pub fn is_write_failure(&self) -> bool {
        matches!(
            self,
            Self::Io { .. } | Self::WrongSize { .. } | Self::NotShared { .. } | Self::RankFailed(_)
        )
    }

    /// An [`Error::Io`]; for `map_err`.
    pub fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { doing, path, source }
    }
}

impl From<files::Error> for Error {
    fn from(error: files::Error) -> Self {
        let files::Error { doing, path, source } = error;
        Self::Io { doing, path, source }
    }
}

fn damaged(path: &Path, why: &str) -> Diagnostic {
    Diagnostic::new(why)
        .at(path.display())
        .with_remedy(
            "restore the directory from a backup, or remove it and resume from the one before",
        )
        .blaming(Blame::Machine)
}

/// What an I/O error means for a checkpoint.
fn note(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            " (earlier checkpoints are untouched)"
        }
        io::ErrorKind::PermissionDenied => ": no permission",
        _ => "",
    }
}
