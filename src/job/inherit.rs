//! The checkpoint that a run starts from, and the settings that the run inherits from it.

use std::path::Path;

use neuroshard_data::Dataset;
use neuroshard_train::checkpoint::Manifest;
use neuroshard_train::model::{self, Dims};
use neuroshard_train::train::{Parent, PrivacyStatement};

use super::Error;
use super::model::run_of;
use crate::config::{GivenSettings, ParentRun, RunConfig};

/// Layers `given` over the settings of the checkpoint in `path`, and describes that checkpoint.
pub(super) fn inherit(
    given: GivenSettings,
    path: &Path,
    manifest: &Manifest,
    context: usize,
) -> Result<(GivenSettings, ParentRun), Error> {
    let name = format!("{} (its run config)", path.display());
    let mut config = RunConfig::from_text(&name, &manifest.config, &[])?;
    if let Some(run) = run_of(path) {
        config.find_inputs(run);
    }
    if config.privacy.is_on() || PrivacyStatement::is_in(manifest) {
        return Err(Error::private_parent(path));
    }
    let dims: Dims = serde_json::from_value(manifest.model.clone())
        .map_err(|error| Error::invalid("model", format!("in {}: {error}", path.display())))?;
    // Every size is inherited, so that a model keeps its head size when it grows wider.
    let model::Config { preset, recompute, .. } = config.model;
    config.model = model::Config { preset, recompute, ..model::Config::of_dims(&dims) };
    let inherits = |key: &str| !NOT_FROM_PARENT.contains(&key) && !OF_MACHINE.contains(&key);
    let given = given.over(&name, &config, inherits)?;
    let data = &given.config.data;
    // The job reports a dataset that cannot be opened.
    let has_other_data = *data != config.data
        && Dataset::open(data)
            .is_ok_and(|it| manifest.plan.get("data") != Some(&it.hash().to_string()));
    let is_grown = Parent::from_settings(&manifest.plan).is_some_and(|it| it.model.is_some());
    let step = manifest.progress.step;
    Ok((
        given,
        ParentRun { config, dims, context, step, is_grown, has_other_data, precedes_tokens: false },
    ))
}

/// Warns if a model with this `context` length gets longer sequences, although its RoPE stays.
pub(super) fn warn_of_short_context(context: usize, seq_len: usize) {
    if seq_len > context && neuroshard_train::collective::is_rank_zero() {
        tracing::warn!(
            "the model's context grows from {context} to {seq_len} tokens without new RoPE \
             scaling, so the later positions need more training; see \
             docs/train/import-and-export.md#longer-contexts"
        );
    }
}

/// Settings that a new run does not inherit from its parent.
pub(super) const NOT_FROM_PARENT: [&str; 3] = ["run.dir", "run.parent", "train.stop_after"];
/// Settings for the parent's GPUs, or their absence. The new run may be on another machine.
const OF_MACHINE: [&str; 3] = ["device.kind", "device.index", "device.self_test"];
