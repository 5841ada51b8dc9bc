//! Checkpoint errors, each with its remedy.

use std::io;
use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_kernels::ops::OpError;

use super::VERSION;
use crate::collective;
use crate::collective::RankFailure;

/// Why a checkpoint could not be written or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The staging copy of a checkpoint has another checksum than the training state.
    #[error("the state changed in the memory of ranks {ranks:?} while it was saved")]
    CorruptedCopy { ranks: Vec<usize> },
    /// A copy from or to the device failed.
    #[error("cannot copy the state between a device and its host")]
    Device(#[from] OpError),
    /// An I/O operation failed.
    #[error("cannot {doing} {}{}", .path.display(), remedy(.source))]
    Io {
        doing: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A directory is not a checkpoint.
    #[error(
        "{} is not a checkpoint: it has no manifest.json; name a directory such as \
         runs/NAME/checkpoints/00000100",
        .path.display()
    )]
    NotACheckpoint { path: PathBuf },
    /// The manifest is malformed.
    #[error("{}: {why}; {DAMAGED}", .path.display())]
    Malformed { path: PathBuf, why: String },
    /// The checkpoint was written by a program with a different format version.
    #[error(
        "{}: version {found} of the checkpoint format, but this program reads version {VERSION}; \
         use the program that wrote it",
        .path.display()
    )]
    Version { path: PathBuf, found: u64 },
    /// A file's length differs from the manifest.
    #[error(
        "{}: {got} bytes, should be {want}: truncated or overwritten; {DAMAGED}",
        .path.display()
    )]
    WrongSize { path: PathBuf, want: u64, got: u64 },
    /// Bytes differ from what was written.
    #[error("{}: {what} does not match its hash: bytes have changed; {DAMAGED}", .path.display())]
    Corrupt { path: PathBuf, what: String },
    /// The checkpoint belongs to a different model.
    #[error(
        "{}: checkpoint of another model: {what}; use the configuration it was made with \
         (config.toml in the run directory)",
        .path.display()
    )]
    Mismatch {
        path: PathBuf,
        /// The first difference.
        what: String,
    },
    /// This rank does not see the same directory as rank 0.
    #[error(
        "{}: not what rank 0 sees there: run.dir is not on a file system that all ranks share",
        .path.display()
    )]
    NotShared { path: PathBuf },
    /// Another rank failed.
    #[error(transparent)]
    RankFailed(#[from] RankFailure),
    /// Communication between the ranks failed.
    #[error("communication failed during a checkpoint; earlier checkpoints are untouched")]
    Collective(#[from] collective::Error),
    /// The slices do not cover the tensor exactly.
    #[error("tensor {name}: {why}: this is a bug")]
    InvalidSlices { name: String, why: &'static str },
    /// A tensor cannot be saved as it is.
    #[error("tensor {name} is not f32 in host memory")]
    NotHostF32 { name: String },
}

impl collective::RankError for Error {}

impl Error {
    /// Whether a write has failed because of its files, so that the ranks can try another.
    pub(crate) fn is_write_failure(&self) -> bool {
        matches!(
            self,
            Self::Io { .. } | Self::WrongSize { .. } | Self::NotShared { .. } | Self::RankFailed(_)
        )
    }

    /// An [`Error::Io`]; for `map_err`.
    pub(super) fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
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

/// The remedy for corruption.
const DAMAGED: &str =
    "restore the directory from a backup, or remove it and resume from the one before";

/// The remedy for an I/O error.
fn remedy(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            " (earlier checkpoints are untouched)"
        }
        io::ErrorKind::PermissionDenied => ": no permission",
        _ => "",
    }
}
