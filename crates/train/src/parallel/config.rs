//! The `[parallel]` table of a config file.

use neuroshard_base::validation::ValidationErrors;
use neuroshard_collective::DeviceTransport;
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::tensor::DType;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[parallel]`: data parallelism, ZeRO and pipeline parallelism. Only `shards` affects results.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Number of batch shards S, a divisor of `train.batch_sequences / train.accumulation_steps`.
    /// S fixes the summation order of gradients, and so the exact result. The data-parallel size
    /// must be 1 or S divided by a power of two. 0: the largest power of two up to 8 that divides
    /// the batch; or, for a new run whose data-parallel size does not divide that, this size. A new
    /// run on GPUs may take fewer, for larger micro-batches or to fit.
    pub shards: usize,
    /// Number of pipeline stages, from 1 to the number of layers. Each is a contiguous range of
    /// layers with its own ranks. Unless they are set, a new run on GPUs chooses this, `zero` and
    /// `model.recompute` (docs/internals/cost-model.md).
    #[schemars(extend("without_effect" = "a layer is bitwise identical on every rank"))]
    #[schemars(extend("scope" = "machine"))]
    pub stages: usize,
    /// ZeRO stage, that is, what the data-parallel ranks partition: 0 nothing, 1 the optimizer
    /// state (with the f32 master weights), 2 also the gradients, 3 also the weights (like
    /// FSDP). Higher stages need less memory per rank. With 2 and 3, pipeline stages mostly wait
    /// for each other, so combine them only if nothing else fits.
    #[schemars(extend("without_effect" = "a weight update is bitwise identical on every rank"))]
    pub zero: Zero,
    /// Memory per rank, in GiB: one value for all, or one per pipeline stage. Stages get as many
    /// layers as fit. For a rank with a GPU, this is the GPU's memory. Empty: the ranks on a GPU or
    /// host share its free memory.
    #[schemars(extend("without_effect" = "decides only which rank has which layer"))]
    pub memory_gib: Vec<f64>,
    /// Steps between spot checks, which compute a step twice and compare the bits to find faulty
    /// hardware (docs/internals/self-checks.md). Each costs one step. 0: never.
    #[schemars(extend("without_effect" = "a comparison changes no weight"))]
    pub compare_every: u64,
    /// Whether a host may run more threads than it has cores.
    #[schemars(extend("without_effect" = "decides only the speed"))]
    pub oversubscribe: bool,
    /// Whether to pin the ranks of a host to disjoint cores.
    #[schemars(extend("without_effect" = "decides only the speed"))]
    pub bind: bool,
    /// The transport for gradients, weights and activations between GPUs.
    #[schemars(extend("without_effect" = "sums have the same order on every transport"))]
    pub device_link: DeviceTransport,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            shards: 0,
            stages: 1,
            zero: Zero::Moments,
            memory_gib: Vec::new(),
            compare_every: 100,
            oversubscribe: false,
            bind: true,
            device_link: DeviceTransport::Auto,
        }
    }
}

/// The ZeRO stage, 0 to 3: what the data-parallel ranks partition.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(try_from = "u8", into = "u8")]
pub enum Zero {
    /// Nothing: every rank stores everything.
    Nothing,
    /// The optimizer's moments.
    Moments,
    /// Moments and gradients.
    Gradients,
    /// Moments, gradients and weights.
    Weights,
}

impl Zero {
    /// All levels, in ascending order.
    pub const ALL: [Self; 4] = [Self::Nothing, Self::Moments, Self::Gradients, Self::Weights];

    /// Whether ranks partition the f32 master weights. If the passes read a rounded copy, a rank
    /// needs only the masters that it updates.
    pub fn partitions_masters(self, precision: Profile) -> bool {
        let has_rounded_copy = precision.activation_dtype() != DType::F32;
        self >= if has_rounded_copy { Self::Moments } else { Self::Weights }
    }
}

/// A number that is not a ZeRO stage.
#[derive(Debug, thiserror::Error)]
#[error("{0} is not one of 0, 1, 2, 3")]
pub struct InvalidZero(u8);

impl TryFrom<u8> for Zero {
    type Error = InvalidZero;

    fn try_from(level: u8) -> Result<Self, InvalidZero> {
        Self::ALL.get(usize::from(level)).copied().ok_or(InvalidZero(level))
    }
}

impl From<Zero> for u8 {
    fn from(zero: Zero) -> Self {
        zero as Self
    }
}

impl Config {
    /// All errors in this table, for a sub-batch of `batch_sequences` sequences and a model
    /// of `layers` layers.
    pub fn validate(&self, batch_sequences: usize, layers: usize) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        if self.shards > 0 && !batch_sequences.is_multiple_of(self.shards) {
            errors.push(
                "parallel.shards",
                format!(
                    "{} shards do not divide the batch of {batch_sequences} sequences \
                 (train.batch_sequences / train.accumulation_steps); take {}",
                    self.shards,
                    default_shards(batch_sequences)
                ),
            );
        }
        if !(1..=layers.max(1)).contains(&self.stages) {
            errors.push(
                "parallel.stages",
                format!("{} is not within 1..={layers}, the layers of the model", self.stages),
            );
        }
        let declared = &self.memory_gib;
        if ![0, 1, self.stages].contains(&declared.len()) {
            errors.push(
                "parallel.memory_gib",
                format!(
                    "{} values for {} stages; give one, or one for each stage",
                    declared.len(),
                    self.stages
                ),
            );
        }
        if let Some(bad) = declared.iter().find(|gib| !(gib.is_finite() && **gib > 0.0)) {
            errors.push("parallel.memory_gib", format!("{bad} is not a size above 0, in GiB"));
        }
        errors.into_result()
    }

    /// The configured memory of each of `ranks` ranks, in bytes. `None` if none is configured.
    pub fn declared_bytes(&self, ranks: usize) -> Option<Vec<u64>> {
        let bytes = |gib: &f64| (gib * f64::from(1 << 30)) as u64;
        let in_stage = ranks.div_ceil(self.stages.max(1));
        match &self.memory_gib[..] {
            [] => None,
            [one] => Some(vec![bytes(one); ranks]),
            each => Some((0..ranks).filter_map(|r| each.get(r / in_stage).map(bytes)).collect()),
        }
    }

    /// The number of shards S, with the default resolved.
    pub fn shards(&self, batch_sequences: usize) -> usize {
        if self.shards == 0 { default_shards(batch_sequences) } else { self.shards }
    }
}

/// The default number of shards: the largest power of two up to [`DEFAULT_SHARDS`] that divides the
/// batch.
pub fn default_shards(batch_sequences: usize) -> usize {
    1 << batch_sequences.trailing_zeros().min(DEFAULT_SHARDS.trailing_zeros())
}

/// The largest divisor of `n` that is at most `bound`.
pub fn largest_divisor(n: usize, bound: usize) -> usize {
    (1..=bound.min(n)).rev().find(|&d| n.is_multiple_of(d)).unwrap_or(1)
}

/// Enough for eight ranks. With one rank, the tree of sums still costs little.
pub const DEFAULT_SHARDS: usize = 8;
