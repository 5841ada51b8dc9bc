//! The table of kernel cases: how to call each pass of each operation, at any shape.
//!
//! A [`Case`] is one such call, with its tensors and its byte and FLOP counts. The benchmarks time
//! those of a [`Selection`]. `neuroshard bench --check` and the GPU self-test compare them between
//! devices ([`equal`]), and the tests of the CUDA kernels run them on extreme numbers.
//!
//! Bytes: every input is read once, every output is written once. FLOPs: a multiplication and an
//! addition count as two; an exponential, a root or a division as one; causal attention has half of
//! `4·B·H·T²·D` in forward, and 2.5 times that in backward.

pub mod adamw;
pub mod attention;
mod blas;
mod case;
pub mod cross_entropy;
mod cut;
pub mod digest;
pub mod elementwise;
mod embedding;
pub mod equal;
pub mod matmul;
pub mod norm;
pub mod quantize;
pub mod rmsnorm;
pub mod rope;
mod selection;
pub mod swiglu;
pub mod waves;

pub use case::{Bound, Case, CaseTensor, Fill, Prepared, Traffic};
pub use selection::{ModelShapes, OPERATIONS, Selection};
