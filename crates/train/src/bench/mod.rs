//! Benchmarks of the kernels, which back `neuroshard bench`.
//!
//! A [`Report`] says where the time of a [`Workload`]'s step goes, and how far each operation is
//! from the device's roofline. [`time_variants`] compares launch parameters. Both take their
//! samples with [`alternate`], and summarize them as an [`Estimate`]. On several ranks,
//! [`Report::from_collectives`] times the communication of a step.

mod ceilings;
mod collectives;
mod exact_sums;
mod machine;
mod profiler;
mod recorder;
mod report;
mod statistics;
mod sweep;
mod workload;

pub use ceilings::Ceilings;
pub use exact_sums::ExactSums;
pub use machine::{MeasuredOn, processor_name};
use neuroshard_kernels::cases::ModelShapes;
use neuroshard_model::{Dims, Params};
pub use profiler::{StepTimes, Timing};
pub use report::{
    Bandwidth, CallKind, Caller, Change, Comparison, Report, Row, SchedulerTimes, Work,
};
pub use statistics::{Effort, Estimate, alternate};
pub use sweep::{Variant, check_variants, fastest_variant, time_variants};
pub use workload::{Decoding, Training, Workload};

/// The sizes at which a model calls the kernels.
pub fn model_shapes(name: &str, dims: &Dims) -> ModelShapes {
    let Dims { width, heads, kv_heads, head_dim, ffn, vocab, .. } = *dims;
    let tensors = Params::shapes(dims).into_named().into_iter();
    let tensor_lens = tensors.map(|(_, shape)| shape.iter().product()).collect();
    ModelShapes { name: name.to_owned(), width, heads, kv_heads, head_dim, ffn, vocab, tensor_lens }
}
