//! The output of `plan --json`.

use neuroshard_model::{ActivationMode, Params};
use neuroshard_train::Plan;
use neuroshard_train::parallel::{Layout, RankMemory, RankPosition};
use serde_json::{Map, Value, json};

use super::PlannedRun;
use crate::cli::Failure;

pub fn describe(planned: &PlannedRun) -> Result<Value, Failure> {
    let PlannedRun { preview, speeds, layout, .. } = planned;
    let plan = &preview.plan;
    let shortage = layout.as_ref().err().map(|why| {
        let remedies = Vec::from_iter(why.remedies.iter().map(|remedy| &remedy.changes));
        json!({ "needed_bytes": why.needed_bytes, "remedies": remedies })
    });
    let profiles = planned.profiles.iter().map(|(it, seconds)| (it.name().into(), json!(seconds)));
    Ok(json!({
        "model": describe_model(plan),
        "from": preview.config.run.parent,
        "data": preview.data,
        "steps": preview.steps_left,
        "tokens": preview.steps_left.saturating_mul(plan.tokens_per_step),
        "seconds": planned.seconds(),
        "profile": plan.precision.name(),
        "seconds_by_profile": Map::from_iter(profiles),
        "fits": layout.is_ok(),
        "layout": layout.as_ref().ok().map(describe_layout),
        "shortage": shortage,
        "scaling_limit": planned.scaling_limit,
        "machine": speeds,
        "privacy": preview.privacy,
        "defaults": preview.explanations,
        "config": preview.config.to_toml()?,
    }))
}

fn describe_model(plan: &Plan) -> Value {
    let dims = &plan.dims;
    let seq_len = plan.train.seq_len;
    let shapes = Params::shapes(&dims.without_lora());
    let tensors = shapes.as_ref().into_named().into_iter();
    let tensors = tensors.map(|(name, shape)| json!({ "name": name, "shape": shape }));
    json!({
        "dims": dims,
        "parameters": dims.parameters(),
        "matmul_parameters": dims.matmul_parameters(),
        "trained_parameters": dims.trainable_parameters(),
        "flops_per_token": dims.flops_per_token_strict(seq_len),
        "flops_per_token_noncausal": dims.flops_per_token_full(seq_len),
        "tensors": Vec::from_iter(tensors),
        "training_bytes": RankMemory::predict(&plan.job_shape(), &RankPosition::single_rank(dims)),
        "inference_bytes": RankMemory::predict_generation(dims, plan.precision, seq_len),
    })
}

fn describe_layout(Layout { input, placement, forecast }: &Layout) -> Value {
    let job = &input.job;
    json!({
        "ranks": input.budgets.len(),
        "stages": input.stages,
        "data_ranks": input.dp_size(),
        "zero": u8::from(job.zero),
        "recompute": job.activation_mode == ActivationMode::Recomputed,
        "shards": job.shards,
        "accumulation_steps": job.accumulation_steps,
        "micro_batch_sequences": job.micro_batch_sequences,
        "micro_batches": job.accumulation_steps * job.micro_batches(input.dp_size()),
        "placement": placement,
        "total_bytes": placement.used_bytes(),
        "forecast": forecast,
    })
}
