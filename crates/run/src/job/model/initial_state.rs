//! Writes given weights as the state of a run before its first step.

use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{Attachment, Contents, Progress, SavedCheckpoint};
use neuroshard_train::{LossSpikeDetector, Plan, state_table};

use crate::job::Error;

/// Overwrites a buffer with the weight of the given name.
pub type ReadWeight<'a> = &'a dyn Fn(&str, &mut [f32]) -> Result<(), Error>;

/// Writes the base model of the LoRA run `dir`, which has no checkpoint yet. Returns its hash, for
/// `model.lora_base`.
pub fn write_base(
    read: ReadWeight<'_>,
    dir: &Path,
    plan: &Plan,
    attachments: Vec<Attachment>,
) -> Result<Hash, Error> {
    let plan = Plan { dims: plan.dims.without_lora(), ..plan.clone() };
    write_step_zero(read, dir, "", &plan, attachments)?;
    let run = RunDir::new(dir);
    let base = run.lora_base();
    files::rename(&checkpoint::path_for_step(&run.checkpoints(), 0), &base)
        .map_err(files::Error::new("write", &base))?;
    Ok(SavedCheckpoint::open(&base)?.state_roots().weights)
}

/// Writes the checkpoint of step 0 into the run directory `dir`. All optimizer moments are zero.
pub fn write_step_zero(
    read: ReadWeight<'_>,
    dir: &Path,
    config: &str,
    plan: &Plan,
    attachments: Vec<Attachment>,
) -> Result<Hash, Error> {
    let checkpoints = RunDir::new(dir).checkpoints();
    let contents = Contents { table: state_table(plan), ..step_zero(config, plan, attachments) };
    checkpoint::write_weights(&checkpoints, contents, read)
}

/// The contents of the checkpoint of step 0, without tensors.
pub fn step_zero(config: &str, plan: &Plan, attachments: Vec<Attachment>) -> Contents<'static> {
    let guard =
        LossSpikeDetector::new(plan.train.guard_deviations, plan.train.guard_after).to_words();
    Contents {
        progress: Progress { step: 0, next_sequence: 0, seed: plan.seed, guard },
        table: Vec::new(),
        slices: Vec::new(),
        plan_hash: plan.hash,
        plan: plan.hashed_settings.clone(),
        model: serde_json::to_value(plan.dims).unwrap_or_default(),
        config: config.to_owned(),
        attachments,
    }
}
