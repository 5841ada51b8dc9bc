//! NCCL errors.

use super::library::{LIBRARY_VARIABLE, Version};
use crate::backend::dynamic_library::LoadError;
use crate::collective;
use crate::collective::error::list;

/// A failure of NCCL.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The library is missing or unusable.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The ranks have different NCCL versions.
    #[error(
        "rank {rank} has NCCL {theirs}, the first has {first}; give all ranks the same \
         ({LIBRARY_VARIABLE})"
    )]
    Versions {
        /// The rank that differs.
        rank: usize,
        /// Its version.
        theirs: Version,
        /// That of the first rank.
        first: Version,
    },
    /// The device is not a CUDA GPU.
    #[error("{device} is not a GPU that NCCL can reach; use parallel.device_link = \"host\"")]
    NoGpu {
        /// Its description.
        device: String,
    },
    /// Several ranks share a GPU, which this NCCL version does not support.
    #[error(
        "ranks {} share GPU {bus_id}, and NCCL {have} cannot do that; start one rank for each GPU, \
         or use NCCL 2.30 or newer ({LIBRARY_VARIABLE}), or parallel.device_link = \"host\"",
        list(.ranks)
    )]
    SharedGpu {
        /// The ranks.
        ranks: Vec<usize>,
        /// The GPU.
        bus_id: String,
        /// Their NCCL.
        have: Version,
    },
    /// Several ranks share a GPU, but the environment does not enable that.
    #[error(
        "ranks {} share GPU {bus_id}: start every rank with {setting} in its environment (and, if \
         ranks are processes, under NVIDIA's MPS), or set parallel.device_link = \"host\"",
        list(.ranks)
    )]
    SharedGpuSetting {
        /// The ranks.
        ranks: Vec<usize>,
        /// The GPU.
        bus_id: String,
        /// `NAME=value`.
        setting: &'static str,
    },
    /// A call failed.
    #[error("{call}: {cause}")]
    Call {
        /// The function.
        call: &'static str,
        /// NCCL's message.
        cause: String,
    },
    /// A non-blocking call timed out.
    #[error(
        "{call} did not end within {seconds:.1} s: a rank is missing or hangs; NCCL_DEBUG=INFO \
         shows where"
    )]
    TimedOut {
        /// The function.
        call: &'static str,
        /// The timeout.
        seconds: f64,
    },
    /// The device failed before NCCL did.
    #[error("{0}")]
    Device(String),
    /// Another rank failed.
    #[error(transparent)]
    OtherRank(#[from] collective::RankFailure),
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

impl collective::RankError for Error {
    fn once_agreed(self, _: bool, _: collective::RankFailure) -> Self {
        self
    }
}
