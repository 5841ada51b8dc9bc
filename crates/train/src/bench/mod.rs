//! Kernel benchmarks against the measured roofline of a device.
//!
//! A [`Case`] is one call of an operation at one shape, with its tensors and its byte and FLOP
//! counts. [`measure()`] times it with cold caches, right after measuring the device's copy
//! bandwidth or peak FLOP/s. [`equal`] checks results across runs and devices, and [`sweep`]
//! autotunes launch parameters. They back `neuroshard bench` and benches/ops.rs.
//!
//! Bytes: every input is read once, every output is written once. FLOPs: a multiplication and an
//! addition count as two; an exponential, a root or a division as one; causal attention has half of
//! `4·B·H·T²·D` in forward, and 2.5 times that in backward.

mod adamw;
mod attention;
mod blas;
mod case;
mod cross_entropy;
mod cut;
mod digest;
mod elementwise;
mod embedding;
pub mod equal;
mod exact_sums;
mod matmul;
mod measure;
mod norm;
mod quantize;
mod rmsnorm;
mod rope;
mod row;
mod selection;
pub mod sweep;
mod swiglu;

pub use case::{Bound, Case, CaseTensor, Fill, Prepared, Traffic};
pub use exact_sums::ExactSums;
pub use measure::{CeilingKind, Ceilings, Effort, Measured, measure};
pub use row::{BenchRow, Failed, MeasuredOn};
pub use selection::{OPERATIONS, Selection};
