//! Why cuBLASLt is not available, or cannot compute a matmul.

use crate::backend::cuda::device::CudaError;
use crate::backend::dynamic_library::LoadError;

/// An error of cuBLASLt. A run continues after it, with this program's own kernels.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The library is missing or unusable.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The device has no stream that a library can use.
    #[error("{device} has no stream for libraries")]
    NoStream {
        /// The device.
        device: String,
    },
    /// The library has no algorithm that is allowed here.
    #[error("no algorithm for {matmul}: {refused} split k or reduce between blocks")]
    NoAlgorithm {
        /// The matmul.
        matmul: String,
        /// Number of algorithms with another summation order.
        refused: usize,
    },
    /// A call failed.
    #[error("{call}: {cause} (status {status})")]
    Call {
        /// The function.
        call: &'static str,
        /// Its status code.
        status: i32,
        /// The library's description of the status.
        cause: String,
    },
    /// The device failed, not cuBLASLt.
    #[error(transparent)]
    Device(#[from] CudaError),
}
