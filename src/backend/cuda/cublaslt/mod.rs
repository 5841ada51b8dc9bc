//! Uses cuBLASLt for matmuls of the `tc` profile, after a test of its results.
//!
//! docs/ARITHMETIC.md (16.4) needs only that each output is one chain over ascending k. A library
//! may compute exactly this, but we test it. For each shape, the library's heuristics return some
//! algorithms. Those that split k are removed. The others run on the device (`probe`) and must give
//! the bits of our `mma.sync` kernel. The first one that does becomes a plan. Its time is compared
//! with our kernel, and the faster one is used (see `product` in `device.tuning`). If no algorithm
//! passes, our kernel is used. So results never depend on the library.
//!
//! The library puts its kernels on the stream itself. `CudaDevice::call_library` and
//! `cuda/graphs.rs` explain how they become part of a graph. **None of this has run on a GPU yet.**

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
