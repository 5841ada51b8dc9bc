//! Uses cuBLASLt for matmuls of the `tc` profile, after a test of its results.
//!
//! docs/ARITHMETIC.md (16.4) requires only that each output is one chain over ascending k. For each
//! shape, we take the algorithms that the library's heuristics suggest, drop those that split k,
//! and run the rest on the device (`probe`). The first that is bitwise identical to our `mma.sync`
//! kernel becomes the plan, and is used if it is faster (see `product` in `device.tuning`).
//! Otherwise our kernel runs, so results never depend on the library.
//!
//! The library enqueues its own kernels. `CudaDevice::call_library` and `cuda/graphs.rs` explain
//! how they become part of a graph. **None of this has run on a GPU yet.**

mod calls;
mod choice;
mod error;
#[cfg(test)]
mod fake;
#[cfg(test)]
mod host_gpu;
mod library;
mod numbers;
mod plan;
mod probe;
mod session;
mod shape;
#[cfg(test)]
mod tests;

pub(super) use choice::{Plans, WORKSPACE_BYTES};
pub use error::Error;
pub use library::{LIBRARY_VARIABLE, Library, Version};
pub use session::Session;
