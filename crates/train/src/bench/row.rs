//! The result of a case as a line of JSON.

use neuroshard_kernels::cases::{Bound, Case};
use serde::Serialize;

use super::Measured;

/// The device and the program of a measurement.
#[derive(Clone, Debug, Serialize)]
pub struct MeasuredOn {
    /// The device's own description.
    pub device: String,
    /// The commit of the program, if it is known.
    pub commit: Option<String>,
    pub version: String,
}

impl MeasuredOn {
    /// Describes this program and `device`. The commit is the value of NEUROSHARD_COMMIT when the
    /// program was built, else its current value.
    pub fn new(device: String) -> Self {
        let commit = option_env!("NEUROSHARD_COMMIT").map(str::to_owned);
        let commit = commit.or_else(|| std::env::var("NEUROSHARD_COMMIT").ok());
        Self { device, commit, version: env!("CARGO_PKG_VERSION").to_owned() }
    }
}

/// A measured case.
#[derive(Clone, Debug, Serialize)]
pub struct BenchRow {
    /// Always `kernel`.
    pub kind: &'static str,
    pub op: &'static str,
    /// The function of the operation.
    pub pass: &'static str,
    /// The profile: `grid`, `bf16` or `f32`.
    pub dtype: &'static str,
    pub shape: String,
    /// Which part of a model has this shape. Empty for shapes given by the user.
    pub place: String,
    /// 20 % of the calls took at most this long.
    pub ms_p20: f64,
    /// The median duration.
    pub ms_p50: f64,
    /// 80 % of the calls took at most this long.
    pub ms_p80: f64,
    /// Number of measured calls.
    pub rounds: usize,
    /// Bytes that a call needs to read and write.
    pub bytes: u64,
    /// FLOPs that a call needs.
    pub flops: u64,
    /// Bytes divided by the median duration, in 10^9 per second.
    pub gb_per_s: f64,
    /// FLOPs divided by the median duration, in 10^12 per second.
    pub tflop_per_s: f64,
    /// `copy` or `products`: the kind of limit.
    pub bound: &'static str,
    /// The limit measured just before, in GB/s or TFLOP/s.
    pub ceiling: f64,
    /// The speed as a percentage of the limit.
    pub pct: f64,
    #[serde(flatten)]
    pub origin: MeasuredOn,
}

/// A case that could not be measured.
#[derive(Clone, Debug, Serialize)]
pub struct Failed {
    /// Always `kernel_failed`.
    pub kind: &'static str,
    pub op: &'static str,
    /// The function of the operation.
    pub pass: &'static str,
    pub dtype: &'static str,
    pub shape: String,
    pub error: String,
    #[serde(flatten)]
    pub origin: MeasuredOn,
}

impl BenchRow {
    pub fn new(case: &Case, measured: &Measured, origin: &MeasuredOn) -> Self {
        let ms = |share| 1e3 * measured.quantile(share);
        let per_s = |amount: u64| amount as f64 / measured.quantile(0.5);
        let bytes = case.bytes();
        let flops = case.flops;
        let (bound, unit, rate) = match case.bound {
            Bound::Copy => ("copy", 1e9, per_s(bytes)),
            Bound::Matmul(_) => ("products", 1e12, per_s(flops)),
        };
        Self {
            kind: "kernel",
            op: case.op,
            pass: case.pass,
            dtype: case.dtype(),
            shape: case.shape.clone(),
            place: case.place.clone(),
            ms_p20: ms(0.2),
            ms_p50: ms(0.5),
            ms_p80: ms(0.8),
            rounds: measured.seconds.len(),
            bytes,
            flops,
            gb_per_s: per_s(bytes) / 1e9,
            tflop_per_s: per_s(flops) / 1e12,
            bound,
            ceiling: measured.ceiling / unit,
            pct: 100.0 * rate / measured.ceiling,
            origin: origin.clone(),
        }
    }
}

impl Failed {
    pub fn new(case: &Case, error: String, origin: &MeasuredOn) -> Self {
        Self {
            kind: "kernel_failed",
            op: case.op,
            pass: case.pass,
            dtype: case.dtype(),
            shape: case.shape.clone(),
            error,
            origin: origin.clone(),
        }
    }
}
