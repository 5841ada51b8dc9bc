//! The speed of the GPU that forecasts assume, from its hardware record.
//!
//! docs/internals/gpu-status.md describes the records.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use neuroshard_kernels::ops::Profile;
use serde::Deserialize;

/// FLOP/s of whole steps on the assumed GPU, for a model of this `width` whose weights are all in
/// the weight cache.
pub fn gpu_flops_per_s(precision: Profile, width: usize) -> f64 {
    match GpuRecord::assumed() {
        Some(record) => record.flops_per_s(precision, width),
        None if precision.rounds_operands() => {
            PREDICTED_FLOPS_PER_S / interpolate(&PREDICTED_SLOWDOWNS.into(), width)
        }
        None => PREDICTED_FLOPS_PER_S,
    }
}

/// The time of such a step in `precision`, relative to the `bf16` profile.
///
/// `grid` runs on tensor cores too, but rounds their operands first. That work grows with the
/// width, and the matmuls with its square, so a narrow model loses more.
pub fn gpu_slowdown(precision: Profile, width: usize) -> f64 {
    gpu_flops_per_s(Profile::Bf16, width) / gpu_flops_per_s(precision, width)
}

/// The GPU for which [`gpu_slowdown`] holds.
pub fn slowdown_source() -> &'static str {
    GpuRecord::assumed().map_or("H100", |record| &record.gpu)
}

/// The hash of each kernel's machine code, by its name.
type KernelHashes = BTreeMap<String, String>;

/// What a forecast needs of a record.
#[derive(Debug, Deserialize)]
pub struct GpuRecord {
    gpu: String,
    architecture: String,
    kernels: KernelHashes,
    flops_per_s: Rates,
}

/// FLOP/s by the model's width.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Rates {
    grid: BTreeMap<usize, f64>,
    bf16: BTreeMap<usize, f64>,
}

impl GpuRecord {
    /// That of the H200, if it has timed both profiles.
    pub fn assumed() -> Option<&'static Self> {
        static ASSUMED: LazyLock<Option<GpuRecord>> =
            LazyLock::new(|| GpuRecord::find(serde_json::from_str(RECORDS).ok()?));
        ASSUMED.as_ref()
    }

    /// Says where a forecast's speed is from, for a program with these kernels by architecture.
    pub fn describe(&self, kernels: &BTreeMap<&str, KernelHashes>) -> String {
        let source = format!("steps were timed on an {}", self.gpu);
        match kernels.get(self.architecture.as_str()) {
            Some(kernels) => format!("{source}; {}", self.describe_changes(kernels)),
            None => source,
        }
    }

    fn find(records: Vec<Self>) -> Option<Self> {
        let record = records.into_iter().find(|record| record.gpu == ASSUMED_GPU)?;
        let Rates { grid, bf16 } = &record.flops_per_s;
        (!grid.is_empty() && !bf16.is_empty()).then_some(record)
    }

    fn flops_per_s(&self, precision: Profile, width: usize) -> f64 {
        let Rates { grid, bf16 } = &self.flops_per_s;
        interpolate(if precision.rounds_operands() { grid } else { bf16 }, width)
    }

    /// Says which of these `kernels` the GPU has not run.
    fn describe_changes(&self, kernels: &KernelHashes) -> String {
        let changed = kernels.iter().filter(|(name, hash)| self.kernels.get(*name) != Some(hash));
        let changed = Vec::from_iter(changed.map(|(name, _)| name.as_str()));
        let (named, others) = changed.split_at(changed.len().min(MAX_NAMED_KERNELS));
        match others.len() {
            _ if named.is_empty() => "no kernel has changed since".to_owned(),
            0 => format!("changed since: {}", named.join(", ")),
            more => format!("changed since: {} and {more} more", named.join(", ")),
        }
    }
}

/// Linear between the nearest widths. Narrower and wider models get the nearest value.
fn interpolate(values: &BTreeMap<usize, f64>, width: usize) -> f64 {
    match (values.range(..=width).next_back(), values.range(width..).next()) {
        (Some((low, at_low)), Some((high, at_high))) if low < high => {
            at_low + (width - low) as f64 / (high - low) as f64 * (at_high - at_low)
        }
        (below, above) => below.or(above).map_or(f64::NAN, |(_, value)| *value),
    }
}

const RECORDS: &str = include_str!("../../../../docs/evidence/gpus.json");
const ASSUMED_GPU: &str = "NVIDIA H200";
const MAX_NAMED_KERNELS: usize = 3;

/// In `bf16`, while there is no record.
pub(super) const PREDICTED_FLOPS_PER_S: f64 = 5e14;
/// The widths of the presets from `125m` to `7b`, and the predictions for `grid` from
/// docs/evidence/benchmarks.md.
const PREDICTED_SLOWDOWNS: [(usize, f64); 5] =
    [(768, 1.36), (1152, 1.34), (1920, 1.28), (3072, 1.23), (4224, 1.19)];

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn find(gpu: &str, rates: Value) -> Option<GpuRecord> {
        let kernels = json!({ "a": "1", "b": "2", "deleted": "3" });
        let record = json!({
            "gpu": gpu, "architecture": "sm_90a", "kernels": kernels, "flops_per_s": rates
        });
        GpuRecord::find(serde_json::from_str(&json!([record]).to_string()).unwrap())
    }

    fn both_profiles() -> Value {
        json!({ "grid": { "1000": 2.0, "3000": 4.0 }, "bf16": { "1000": 5.0 } })
    }

    #[test]
    fn the_committed_records_are_valid() {
        serde_json::from_str::<Vec<GpuRecord>>(RECORDS).unwrap();
    }

    #[test]
    fn only_an_h200_with_both_profiles_is_assumed() {
        assert!(find(ASSUMED_GPU, both_profiles()).is_some());
        assert!(find("NVIDIA H200 NVL", both_profiles()).is_none());
        assert!(find(ASSUMED_GPU, json!({ "grid": { "1000": 2.0 } })).is_none());
    }

    #[test]
    fn rates_are_interpolated_by_width_and_never_extrapolated() {
        let record = find(ASSUMED_GPU, both_profiles()).unwrap();
        let rates = [1, 1000, 1500, 3000, 9000].map(|it| record.flops_per_s(Profile::Grid, it));
        assert_eq!(rates, [2.0, 2.0, 2.5, 4.0, 4.0]);
        assert_eq!(record.flops_per_s(Profile::Bf16, 3000), 5.0);
    }

    #[test]
    fn changed_and_new_kernels_are_named() {
        let record = find(ASSUMED_GPU, both_profiles()).unwrap();
        let describe = |kernels| record.describe_changes(&serde_json::from_value(kernels).unwrap());
        assert_eq!(describe(json!({ "a": "1", "b": "2" })), "no kernel has changed since");
        assert_eq!(describe(json!({ "a": "1", "b": "9", "c": "1" })), "changed since: b, c");
        let all = json!({ "a": "9", "b": "9", "c": "9", "d": "9", "e": "9" });
        assert_eq!(describe(all), "changed since: a, b, c and 2 more");
        assert_eq!(record.describe(&BTreeMap::new()), "steps were timed on an NVIDIA H200");
    }
}
