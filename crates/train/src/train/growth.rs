//! The initial state of a run that continues from a smaller model.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_kernels::tensor::{DType, Tensor};

use super::persistence::resume::{expected_weights, saved_dims, state_table};
use super::{Error, LossSpikeDetector, Plan};
use crate::checkpoint::{
    Attachment, Contents, Progress, SavedCheckpoint, TensorGroup, TensorSlice, TensorSpec,
};
use crate::collective::single_rank;
use crate::model::{Dims, GrownState, Growth, Params};
use crate::{checkpoint, parallel};

/// Writes the state of `saved`, the plan's parent, grown to the model of `plan`, into the directory
/// `checkpoints`. `config` is the text of the new config file. Returns the new checkpoint and its
/// state hash, which follows from `saved`, the shape and the seed.
///
/// # Errors
/// If the plan does not grow that checkpoint, or there is not enough memory. Nothing is written in
/// that case.
pub(super) fn grow(
    saved: &SavedCheckpoint,
    plan: &Plan,
    config: &str,
    attachments: Vec<Attachment>,
    checkpoints: &Path,
) -> Result<(PathBuf, Hash), Error> {
    let mismatch =
        |what: &str| checkpoint::Error::Mismatch { path: saved.path().into(), what: what.into() };
    if plan.parent.is_none_or(|parent| parent.state != saved.manifest().state_hash) {
        return Err(mismatch("it is not the parent of the run").into());
    }
    // Before the first step, all moments are zero, whatever the optimizer.
    if saved.manifest().progress.step > 0 && !plan.has_optimizer_of(&saved.manifest().plan) {
        let why = "it has another optim.kind; grow it with its own optimizer, then start a run \
                   with the other one from the result";
        return Err(mismatch(why).into());
    }
    let (Some(growth), Some(parent)) = (plan.growth, plan.parent) else {
        return Err(mismatch("the run does not grow its model").into());
    };
    let from = saved_dims(saved)?;
    if parent.model != Some(from) {
        return Err(mismatch("its model differs from that of the run's parent").into());
    }
    saved.check_tensors(&TensorGroup::ALL, &expected_weights(&from))?;
    let table = state_table(plan);
    let stored: Vec<_> = table.iter().filter(|row| row.zeros.is_none()).cloned().collect();
    let needed = stored.iter().map(|row| 4 * row.shape.len() as u64).sum();
    if let Some(free) = parallel::available_bytes().filter(|&free| free < needed) {
        return Err(Error::TooLittleMemory { needed, free });
    }
    let tensors = grow_tensors(saved, &growth, &from, &stored)?;
    // The old model's gradient statistics do not apply to the new one.
    let guard =
        LossSpikeDetector::new(plan.train.guard_deviations, plan.train.guard_after).to_words();
    let contents = Contents {
        progress: Progress {
            step: parent.step,
            next_sequence: parent.next_sequence,
            seed: plan.seed,
            guard,
        },
        table,
        slices: stored
            .into_iter()
            .zip(&tensors)
            .map(|(row, tensor)| TensorSlice::whole(row.group, row.name, tensor.view()))
            .collect(),
        plan_hash: plan.hash,
        plan: plan.hashed_settings.clone(),
        model: serde_json::to_value(plan.dims).unwrap_or_default(),
        config: config.to_owned(),
        attachments,
    };
    Ok(checkpoint::write(checkpoints, &contents, single_rank().as_ref())?)
}

/// The tensors `rows` of the larger model, grown from those of `saved` with the dimensions `from`.
fn grow_tensors(
    saved: &SavedCheckpoint,
    growth: &Growth,
    from: &Dims,
    rows: &[TensorSpec],
) -> Result<Vec<Tensor>, Error> {
    let shapes = Params::shapes(from).into_named();
    let grow = |TensorSpec { group, name, shape, .. }: &TensorSpec| {
        let state = match group {
            TensorGroup::Weights => GrownState::Weights,
            TensorGroup::FirstMoments | TensorGroup::SecondMoments => GrownState::Moments,
        };
        let source = growth.source(name);
        let old = shapes.iter().find(|(known, _)| *known == source);
        let mut old = vec![0.0; old.map_or(0, |(_, shape)| shape.iter().product())];
        saved.read_tensor(*group, &source, &mut old)?;
        let mut new = Tensor::zeros(DType::F32, shape);
        growth.fill(state, name, &old, new.host_mut());
        Ok(new)
    };
    rows.iter().map(grow).collect()
}
