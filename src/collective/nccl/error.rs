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
    /// Ranks have different ones.
    #[error(
        "rank {rank} has NCCL {theirs}, the first has {first}; give all ranks the same \
         ({LIBRARY_VARIABLE})"
    )]
    Versions {
        /// Who.
        rank: usize,
        /// Its version.
        theirs: Version,
        /// That of the first rank.
        first: Version,
    },
    /// The device is none of CUDA's.
    #[error("{device} is not a GPU that NCCL can reach; use parallel.device_link = \"host\"")]
    NoGpu {
        /// What it is.
        device: String,
    },
    /// Several ranks on one GPU, as this NCCL cannot.
    #[error(
        "ranks {} share GPU {bus_id}, and NCCL {have} cannot do that; start one rank for each GPU, \
         or use NCCL 2.30 or newer ({LIBRARY_VARIABLE}), or parallel.device_link = \"host\"",
        list(.ranks)
    )]
    SharedGpu {
        /// Who.
        ranks: Vec<usize>,
        /// The GPU.
        bus_id: String,
        /// Their NCCL.
        have: Version,
    },
    /// Several ranks on one GPU, as this environment does not allow.
    #[error(
        "ranks {} share GPU {bus_id}: start every rank with {setting} in its environment (and, if \
         ranks are processes, under NVIDIA's MPS), or set parallel.device_link = \"host\"",
        list(.ranks)
    )]
    SharedGpuSetting {
        /// Who.
        ranks: Vec<usize>,
        /// The GPU.
        bus_id: String,
        /// `NAME=value`.
        setting: &'static str,
    },
    /// A call failed.
    #[error("{call}: {cause}")]
    Call {
        /// Which.
        call: &'static str,
        /// NCCL's words.
        cause: String,
    },
    /// A call that continues in the background did not end.
    #[error(
        "{call} did not end within {seconds:.1} s: a rank is missing or hangs; NCCL_DEBUG=INFO \
         shows where"
    )]
    TimedOut {
        /// Which.
        call: &'static str,
        /// How long it was waited for.
        seconds: f64,
    },
    /// The device failed before NCCL did.
    #[error("{0}")]
    Device(String),
    /// Another rank failed.
    #[error(transparent)]
    OtherRank(#[from] collective::RankFailure),
    /// The ranks could not agree by other means.
    #[error("{0}")]
    Ranks(String),
}

impl Error {
    /// As a failure between ranks, of the rank with this number.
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
