//! `neuroshard model`: parameter count, FLOPs and memory of a model.

use std::path::PathBuf;

use neuroshard_base::crypto::{Domain, Hasher};
use neuroshard_train::model::{ActivationMode, PRESETS, Params};
use neuroshard_train::parallel::{JobShape, RankMemory, RankPosition};
use neuroshard_train::train::Plan;

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::config::RunConfig;

/// Arguments of `model`, which `plan` shares.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Use this preset, such as tiny or 7b, instead of model.preset (listed in
    /// docs/reference/configuration.md).
    #[arg(long, value_name = "NAME")]
    preset: Option<String>,
    /// Read settings from this config file.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Override a setting, such as model.layers=12 or parallel.shards=64. Can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
}

impl Args {
    /// `--preset` and `--set`, as overrides.
    pub fn overrides(&self) -> Vec<String> {
        let preset = self.preset.iter().map(|name| format!("model.preset={name}"));
        preset.chain(self.overrides.iter().cloned()).collect()
    }
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let config = RunConfig::load(args.config.as_deref(), &args.overrides())?;
    let dims = config.model.dims()?;
    out.line(format_args!(
        "preset        {}",
        config.model.preset.as_deref().unwrap_or(PRESETS[0].name)
    ))?;
    out.line("")?;
    for (name, shape) in shapes(&Params::shapes(&dims)) {
        out.line(format_args!("  {name:22} {shape}"))?;
    }
    out.line("")?;
    out.line(format_args!("parameters    {}", dims.parameters()))?;
    out.line(format_args!("  in matmuls  {}", dims.matmul_parameters()))?;
    if dims.lora.is_some() {
        out.line(format_args!("adapter       {}", dims.trainable_parameters()))?;
    }
    let seq_len = config.train.seq_len;
    out.line("")?;
    out.line(format_args!("FLOPs per token of training, at sequence length {seq_len}:"))?;
    let strict = dims.flops_per_token_strict(seq_len);
    let full = dims.flops_per_token_full(seq_len);
    out.line(format_args!(
        "  {strict:>16}  6 N + 6 L H D T: causal attention counted once (used for MFU)"
    ))?;
    out.line(format_args!("  {full:>16}  6 N + 12 L H D T: attention as if not causal (nanoGPT)"))?;
    out.line("  N: weights in matmuls, LM head included; forward and backward")?;
    let job = job_shape_from_config(&config)?;
    let kept =
        if job.activation_mode == ActivationMode::Recomputed { "recomputed" } else { "stored" };
    out.line("")?;
    out.line(format_args!(
        "training memory on one rank, micro-batches of {} x {seq_len} in {} batch shards, \
         activations {kept}, profile {}:",
        job.micro_batch_sequences,
        job.shards,
        job.precision.name()
    ))?;
    out.print(&RankMemory::predict(&job, &RankPosition::single_rank(&dims)).to_string())?;
    out.line("")?;
    out.line(format_args!("peak inference memory for {seq_len} tokens (prefill of all but one):"))?;
    out.print(&RankMemory::predict_generation(&dims, job.precision, seq_len).to_string())?;
    Ok(CommandStatus::Done)
}

/// The resource requirements of a run with `config`, which do not depend on its dataset.
pub fn job_shape_from_config(config: &RunConfig) -> Result<JobShape, Failure> {
    let any_data = Hasher::new(Domain::Plan).finish();
    let plan = Plan::new(&config.parts(), any_data)?;
    Ok(plan.job_shape())
}

/// Prints tensor names and shapes. All blocks are identical, so only one is listed.
fn shapes(params: &Params<Vec<usize>>) -> Vec<(String, String)> {
    let last = params.blocks.len().saturating_sub(1);
    let named = params.as_ref().into_named().into_iter();
    named
        .filter(|(name, _)| !name.starts_with("blocks.") || name.starts_with("blocks.0."))
        .map(|(name, shape)| {
            let name = match name.strip_prefix("blocks.0.") {
                Some(rest) => format!("blocks.0..={last}.{rest}"),
                None => name,
            };
            (name, format!("{shape:?}"))
        })
        .collect()
}
