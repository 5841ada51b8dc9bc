//! Kernel benchmarks against the measured roofline of a device.
//!
//! A [`Case`] is one call of an operation with one shape: its tensors, and the number of bytes and
//! FLOPs that it needs. [`measure()`] measures its time with cold caches. Just before, it measures
//! the limit of the device: its fastest copy, or its multiply-adds in registers. [`equal`] tests
//! whether the bits are the same every time and on another device. [`sweep`] finds the fastest
//! launch parameters. [`tensor_core`] tests whether matmuls follow docs/ARITHMETIC.md 16.2.
//! `neuroshard bench` and the benchmarks in benches/ops.rs use these functions.
//!
//! How we count. Bytes: every input is read once, every output is written once. FLOPs: a
//! multiplication and an addition count as two; an exponential, a root or a division as one; causal
//! attention has half of `4·B·H·T²·D` in forward, and 2.5 times that in backward.

mod adamw;
mod attention;
mod case;
mod cross_entropy;
mod digest;
mod elementwise;
mod embedding;
pub mod equal;
mod matmul;
mod measure;
mod norm;
mod rmsnorm;
mod roofline;
mod rope;
mod row;
mod selection;
pub mod sweep;
mod swiglu;
pub mod tensor_core;

pub use case::{Bound, Case, CaseTensor, Fill, Prepared, Traffic};
pub use measure::{CeilingKind, Ceilings, Effort, Measured, measure};
pub use roofline::roofline_svg;
pub use row::{BenchRow, Failed, MeasuredOn};
pub use selection::{OPERATIONS, Selection, SelectionError};
