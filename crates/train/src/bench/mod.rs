//! Kernel benchmarks against the measured roofline of a device.
//!
//! [`measure()`] times a case of [`neuroshard_kernels::cases`] with cold caches, right after
//! measuring the device's copy bandwidth or peak FLOP/s. [`sweep`] autotunes launch parameters.
//! They back `neuroshard bench`.

mod exact_sums;
mod measure;
mod row;
pub mod sweep;

pub use exact_sums::ExactSums;
pub use measure::{CeilingKind, Ceilings, Effort, Measured, measure};
use neuroshard_kernels::cases::ModelShapes;
pub use row::{BenchRow, Failed, MeasuredOn};

use crate::model::{Dims, Params};

/// The sizes at which a model calls the kernels.
pub fn model_shapes(name: &str, dims: &Dims) -> ModelShapes {
    let Dims { width, heads, kv_heads, head_dim, ffn, vocab, .. } = *dims;
    let tensors = Params::shapes(dims).into_named().into_iter();
    let tensor_lens = tensors.map(|(_, shape)| shape.iter().product()).collect();
    ModelShapes { name: name.to_owned(), width, heads, kv_heads, head_dim, ffn, vocab, tensor_lens }
}
