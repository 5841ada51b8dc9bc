//! NCCL errors.

use std::path::PathBuf;

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};

use super::library::{CRASHING, Version};
use crate::error::list;

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    #[error("NCCL was not found ({cause}); {}", how_to_install())]
    NotFound {
        /// The dynamic loader's message.
        cause: String,
    },
    /// The library has an unsuitable version, or is not NCCL.
    #[error("{} cannot be used, because {cause}; {}", .file.display(), how_to_install())]
    Unusable { file: PathBuf, cause: String },
    /// The ranks have different NCCL versions.
    #[error(
        "rank {rank} has NCCL {theirs}, the first has {first}; give all ranks the same \
         LD_LIBRARY_PATH"
    )]
    Versions {
        rank: usize,
        theirs: Version,
        /// The version of the first rank.
        first: Version,
    },
    /// The device is not a CUDA GPU.
    #[error("{device} is not a GPU that NCCL can reach; use parallel.device_link = \"host\"")]
    NoGpu { device: String },
    /// Several ranks share a GPU, which this NCCL version does not support.
    #[error(
        "ranks {} share GPU {bus_id}, and NCCL {have} cannot do that; start one rank for each GPU, \
         or use NCCL 2.30 or newer, or parallel.device_link = \"host\"",
        list(.ranks)
    )]
    SharedGpu {
        ranks: Vec<usize>,
        bus_id: String,
        /// Their NCCL version.
        have: Version,
    },
    /// Several ranks share a GPU, but the environment does not enable that.
    #[error(
        "ranks {} share GPU {bus_id}: start every rank with {setting} in its environment (and, if \
         ranks are processes, under NVIDIA's MPS), or set parallel.device_link = \"host\"",
        list(.ranks)
    )]
    SharedGpuSetting {
        ranks: Vec<usize>,
        bus_id: String,
        /// The missing setting, as `NAME=value`.
        setting: &'static str,
    },
    #[error("{call}: {cause}")]
    Call {
        call: &'static str,
        /// NCCL's message.
        cause: String,
    },
    /// A non-blocking call timed out.
    #[error(
        "{call} did not end within {seconds:.1} s: a rank is missing or hangs; NCCL_DEBUG=INFO \
         shows where"
    )]
    TimedOut { call: &'static str, seconds: f64 },
    /// The device failed before NCCL did.
    #[error("{0}")]
    Device(String),
    /// Another rank failed.
    #[error(transparent)]
    OtherRank(#[from] Diagnostic),
    /// Communication on the host failed.
    #[error("{0}")]
    Ranks(String),
}

impl Error {
    /// This error as a transport failure on `rank`.
    pub fn on_rank(self, rank: usize) -> crate::Error {
        let what = format!("NCCL, on rank {rank}");
        crate::Error::Transport { what, cause: self.to_string() }
    }
}

fn how_to_install() -> String {
    format!(
        "run `pip install nvidia-nccl-cu12` in the active Python environment, or put the directory \
         of NCCL {} or newer in LD_LIBRARY_PATH",
        CRASHING.end
    )
}

impl From<crate::Error> for Error {
    fn from(error: crate::Error) -> Self {
        Self::Ranks(error.to_string())
    }
}

impl Diagnose for Error {}
