//! Tensors, the operations on them, and their CPU SIMD and CUDA kernels. [`ops`] defines each
//! operation: its formula, shapes and summation order. [`backend`] implements it, with the same
//! bits on every device. [`cases`] calls it, for benchmarks and checks.
//! [`tensor`] has typed, shaped arrays in host or device memory, and [`gpu_memory`] says what the
//! kernels need besides. The CUDA sources are in `kernels/`, at the top of the workspace, and
//! `build.rs` compiles them.
//!
//! It knows nothing about models, datasets or ranks. A kernel may not let the thread count, the
//! SIMD width or the device change a result.

#[allow(unsafe_code, reason = "SIMD intrinsics and the CUDA driver; see backend/mod.rs")]
pub mod backend;
pub mod cases;
pub mod gpu_memory;
pub mod ops;
pub mod tensor;
