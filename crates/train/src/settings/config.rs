//! The tables `[run]`, `[numerics]` and `[train]` of a config file.

use std::path::PathBuf;
use std::time::Duration;

use neuroshard_kernels::ops::Profile;
use neuroshard_model::Dims;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[run]`: where a run is stored, and its seed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Run {
    /// Directory for `config.toml`, `metrics.jsonl` and `checkpoints/`. An existing run is never
    /// overwritten: continue it with `--resume`, or choose another directory with `--out`.
    #[schemars(extend("format" = "path"))]
    #[schemars(extend("without_effect" = "a path", "scope" = "run"))]
    pub dir: PathBuf,
    /// Seed of the initial weights and of the data order; below 2^63.
    pub seed: u64,
    /// Where the first weights came from: a checkpoint, a federation, or a Hugging Face model (from
    /// the Hub, `OWNER/MODEL@COMMIT`). This is a record: a new run that has it also needs `--from`.
    /// Default: none, for random weights.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("without_effect" = "a path; the plan has the hash of the parent's state"))]
    #[schemars(extend("scope" = "run"))]
    pub parent: Option<String>,
    /// Whether the run or an ancestor reads the text of a private member without noise, so that an
    /// export could reveal it. This is a record. Default: false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schemars(extend("without_effect" = "a record"))]
    pub reveals_private_text: bool,
}

impl Default for Run {
    fn default() -> Self {
        Self { dir: "runs/default".into(), seed: 1, parent: None, reveals_private_text: false }
    }
}

/// `[numerics]`: the arithmetic of the run. docs/internals/arithmetic.md defines the profiles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Numerics {
    /// How matmuls and attention round. Federations and pools need `"grid"`, and so does a run
    /// that any machine should be able to audit. A run that starts from another inherits `"f32"`,
    /// but not `"bf16"`.
    pub profile: Profile,
}

/// `[train]`: the length of the run, its batch, and the intervals of periodic work.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Optimizer steps of the whole schedule; 1 or more.
    #[schemars(extend("replaces" = ["train.tokens"]))]
    pub steps: u64,
    /// Total tokens of the run, instead of `steps`. If `batch_sequences` is not set, it is derived
    /// from this too. Only in config files and `federation create`, where it counts the tokens of
    /// all founding members together. Default: follows from `steps`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("replaces" = ["train.steps"]))]
    pub tokens: Option<f64>,
    /// Stop after this many steps, without changing the schedule; 0: run all steps.
    #[schemars(extend("without_effect" = "the schedule depends on train.steps", "scope" = "run"))]
    pub stop_after: u64,
    /// Tokens per sequence. A new run or federation whose blocks are at least as large as those of
    /// the preset `125m` takes 2048.
    pub seq_len: usize,
    /// Global batch size: sequences per optimizer step, over all ranks. A model from the size of
    /// `125m` up that starts from random weights takes 8 if `seq_len` is 2048 or more.
    pub batch_sequences: usize,
    /// Number of equal sub-batches of a step, whose gradients are reduced over all ranks and added
    /// one after the other. With ZeRO 2 and 3, a rank then keeps the activations of only one
    /// sub-batch. More than 1 costs a second copy of the gradients, and is not for private runs or
    /// federations. Default: 1, unless a new run on GPUs needs more to fit.
    #[serde(skip_serializing_if = "is_one")]
    pub accumulation_steps: usize,
    /// Maximum micro-batch size in sequences. It determines memory use, and affects results only in
    /// the bf16 profile, where it is part of the job. It is rounded down to a divisor of the batch
    /// shard. 0: 2,048 tokens' worth, from 1 to 4; on GPUs, 16,384 tokens' worth, and at least 4.
    /// A new run on GPUs takes fewer if it has to.
    #[schemars(extend("only_in_bf16" = "a weight gradient adds one sum per micro-batch"))]
    pub micro_batch_sequences: usize,
    /// Steps between evaluations on held-out data; 0: only at the end.
    #[schemars(extend("without_effect" = "an evaluation changes no weight"))]
    #[schemars(extend("plain_runs_only" = true))]
    pub eval_every: u64,
    /// Held-out sequences per evaluation, counted from the first; 0: no evaluation. A larger number
    /// than there are means all of them.
    #[schemars(extend("without_effect" = "an evaluation changes no weight"))]
    pub eval_sequences: u64,
    /// Steps between text samples in the output, starting before the first step; 0: only at the
    /// end. There are none if the weights are partitioned (pipeline stages, ZeRO-3).
    #[schemars(extend("without_effect" = "a sample changes no weight", "plain_runs_only" = true))]
    pub sample_every: u64,
    /// Steps between checkpoints; 0: only at the end.
    #[schemars(extend("without_effect" = "a checkpoint changes no weight"))]
    pub checkpoint_every: u64,
    /// Also write a checkpoint after this many seconds without one; 0: never. Default: 1800, unless
    /// `checkpoint_every` is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("without_effect" = "a checkpoint changes no weight"))]
    pub checkpoint_every_s: Option<u64>,
    /// How many of the latest checkpoints to keep. 0: all. With 2 or more, up to three older ones
    /// stay until spot checks have verified a newer one (`parallel.compare_every`), and an
    /// auditable run with a parent keeps its first. The one with the lowest held-out loss stays
    /// too, and so does each that another run began with.
    #[schemars(extend("without_effect" = "a checkpoint changes no weight"))]
    #[schemars(extend("plain_runs_only" = true))]
    pub keep_checkpoints: usize,
    /// Steps between Hugging Face exports to `exports/` in the run directory, each with a
    /// checkpoint; the last step is exported too. 0: no exports.
    #[schemars(extend("without_effect" = "an export changes no weight", "plain_runs_only" = true))]
    pub export_every: u64,
    /// How many of the latest exports to keep; older ones are deleted. 0: keep all.
    #[schemars(extend("without_effect" = "an export changes no weight", "plain_runs_only" = true))]
    pub keep_exports: usize,
    /// Time limit in seconds: the run writes a checkpoint and stops early enough to meet it. 0:
    /// only the scheduler's limit applies (`SLURM_JOB_END_TIME`).
    #[schemars(extend("without_effect" = "a stopped run resumes bitwise exactly"))]
    pub wall_clock_s: u64,
    /// Loss-spike skipping: skip the update if the loss or gradient norm is more than this many
    /// standard deviations above its running mean; 0: never skip.
    pub guard_deviations: f64,
    /// Steps before loss-spike skipping starts.
    pub guard_after: u64,
}

impl Config {
    /// The tokens of one batch.
    pub fn batch_tokens(&self) -> u64 {
        (self.batch_sequences as u64).saturating_mul(self.seq_len as u64)
    }

    /// The sequences of a sub-batch, which the batch shards divide.
    pub fn sub_batch_sequences(&self) -> usize {
        self.batch_sequences / self.accumulation_steps.max(1)
    }

    /// The steps from one receipt to the next. An audit starts from a checkpoint, so more receipts
    /// than checkpoints would add little.
    pub fn segment_steps(&self) -> u64 {
        if self.checkpoint_every == 0 {
            Self::default().checkpoint_every
        } else {
            self.checkpoint_every
        }
    }

    /// The longest time between checkpoints, if there is a limit.
    pub fn checkpoint_period(&self) -> Option<Duration> {
        let default = if self.checkpoint_every == 0 { 0 } else { CHECKPOINT_EVERY_S };
        let seconds = self.checkpoint_every_s.unwrap_or(default);
        (seconds > 0).then(|| Duration::from_secs(seconds))
    }

    /// The same without everything that depends on single losses and gradients, which have no
    /// noise.
    pub fn without_losses(&self) -> Self {
        Self { guard_deviations: 0.0, ..self.clone() }
    }
}

/// The sequence length of a new run of this model. The vocabulary does not count, because the
/// dataset may change it.
pub fn default_seq_len(dims: &Dims) -> usize {
    let is_large = dims.block_parameters() >= LARGE_BLOCK_PARAMETERS;
    if is_large { LARGE_SEQ_LEN } else { Config::default().seq_len }
}

fn is_one(count: &usize) -> bool {
    *count == 1
}

/// The default of `checkpoint_every_s`.
const CHECKPOINT_EVERY_S: u64 = 1800;
/// A large model has at least this many parameters in its blocks, like the preset `125m`.
const LARGE_BLOCK_PARAMETERS: u64 = 75_000_000;
/// The default sequence length of a large model.
const LARGE_SEQ_LEN: usize = 2048;

impl Default for Config {
    fn default() -> Self {
        Self {
            steps: 300,
            tokens: None,
            stop_after: 0,
            seq_len: 256,
            batch_sequences: 16,
            accumulation_steps: 1,
            micro_batch_sequences: 0,
            eval_every: 50,
            eval_sequences: 32,
            sample_every: 0,
            checkpoint_every: 100,
            checkpoint_every_s: None,
            keep_checkpoints: 3,
            export_every: 0,
            keep_exports: 3,
            wall_clock_s: 0,
            guard_deviations: 0.0,
            guard_after: 50,
        }
    }
}
