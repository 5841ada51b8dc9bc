//! NCCL errors.

use neuroshard_base::diagnostic::{Diagnose, Diagnostic};

use super::library::{FILE_NAME, OLDEST, Version};
use crate::collective;
use crate::collective::error::list;

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    #[error(
        "NCCL was not found ({cause}): install it and add its directory to LD_LIBRARY_PATH. If \
         that directory has only {FILE_NAME}.2, run `ln -s {FILE_NAME}.2 {FILE_NAME}` in it"
    )]
    NotFound {
        /// The dynamic loader's message.
        cause: String,
    },
    #[error(
        "{FILE_NAME} is NCCL {version}, but {OLDEST} or newer is needed; put the directory of a \
         newer one first in LD_LIBRARY_PATH"
    )]
    TooOld { version: Version },
    #[error(
        "{FILE_NAME} lacks `{symbol}`; put the directory of another NCCL first in LD_LIBRARY_PATH"
    )]
    MissingSymbol { symbol: &'static str },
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
    pub fn on_rank(self, rank: usize) -> collective::Error {
        let what = format!("NCCL, on rank {rank}");
        collective::Error::Transport { what, cause: self.to_string() }
    }
}

impl From<collective::Error> for Error {
    fn from(error: collective::Error) -> Self {
        Self::Ranks(error.to_string())
    }
}

impl Diagnose for Error {}
