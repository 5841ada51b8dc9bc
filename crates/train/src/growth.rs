//! The initial state of a run that continues from a smaller model, and growth within one run.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_data::Dataset;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{
    Attachment, Contents, Progress, SavedCheckpoint, TensorGroup, TensorSpec,
};
use neuroshard_model::{GrownState, Params};

use super::persistence::attachments::inherit;
use super::persistence::resume::{expected_weights, saved_dims, state_table};
use super::persistence::run_dir::lock;
use super::provenance::StageRecord;
use super::{Error, LossSpikeDetector, Plan, SilentObserver};

/// Replaces the checkpoints of the run in `dir` by `saved`, its newest, grown to the model of
/// `plan`. The run then resumes with the settings `config`. `attachments` are the `dataset`'s.
///
/// # Errors
/// If the plan does not grow that checkpoint, or a file cannot be written. After that, and after a
/// crash, [`settle_growth`] leaves the run at one of the two sizes.
pub fn grow_run(
    dir: &RunDir,
    saved: &SavedCheckpoint,
    plan: &Plan,
    config: &str,
    dataset: &Dataset,
    mut attachments: Vec<Attachment>,
) -> Result<(), Error> {
    let lock = lock(dir, &mut SilentObserver)?;
    inherit(&mut attachments, saved, plan.train.seq_len)?;
    attachments.push(StageRecord::after(saved, dataset)?.to_attachment());
    grow(saved, plan, config, attachments, &dir.path().join(LARGER))?;
    // The commit point.
    move_dir(&dir.checkpoints(), &dir.path().join(SMALLER))?;
    drop(lock);
    settle_growth(dir)
}

/// Completes a [`grow_run`] that has passed its commit point, and discards one that has not.
///
/// # Errors
/// If a file cannot be written.
pub fn settle_growth(dir: &RunDir) -> Result<(), Error> {
    let [larger, smaller] = [LARGER, SMALLER].map(|name| dir.path().join(name));
    if !files::exists(&larger) && !files::exists(&smaller) {
        return Ok(());
    }
    dir.reject_links()?;
    let _lock = lock(dir, &mut SilentObserver)?;
    if checkpoint::list_steps(&dir.checkpoints())?.is_empty()
        && let Some(step) = checkpoint::list_steps(&larger)?.pop()
    {
        let manifest = checkpoint::Manifest::read(&checkpoint::path_for_step(&larger, step))?;
        dir.write_config(&manifest.config)?;
        // They belong to another plan, and the grown checkpoint has a copy.
        files::remove_file(&dir.receipts())?;
        move_dir(&larger, &dir.checkpoints())?;
    }
    files::remove_dir(&larger)?;
    Ok(files::remove_dir(&smaller)?)
}

fn move_dir(from: &Path, to: &Path) -> Result<(), Error> {
    files::rename(from, to).map_err(Error::file("move", from))?;
    Ok(files::sync_dir(to.parent().unwrap_or(to))?)
}

/// Writes the state of `saved`, the plan's parent, grown to the model of `plan`, into the directory
/// `checkpoints`. `config` is the text of the new config file. Returns the new checkpoint and its
/// state hash, which follows from `saved`, the shape and the seed. It holds one tensor at a time,
/// because the leader of a pool has no memory for the whole model.
///
/// # Errors
/// If the plan does not grow that checkpoint. Nothing is written in that case.
pub(crate) fn grow(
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
        table: state_table(plan),
        slices: Vec::new(),
        plan_hash: plan.hash,
        plan: plan.hashed_settings.clone(),
        model: serde_json::to_value(plan.dims).unwrap_or_default(),
        config: config.to_owned(),
        attachments,
    };
    let shapes = Params::shapes(&from).into_named();
    checkpoint::write_tensors(checkpoints, &contents, |TensorSpec { group, name, .. }, new| {
        let state = match group {
            TensorGroup::Weights => GrownState::Weights,
            TensorGroup::FirstMoments | TensorGroup::SecondMoments => GrownState::Moments,
        };
        let source = growth.source(name);
        let old = shapes.iter().find(|(known, _)| *known == source);
        let mut old = vec![0.0; old.map_or(0, |(_, shape)| shape.iter().product())];
        saved.read_tensor(*group, &source, &mut old)?;
        growth.fill(state, name, &old, new);
        Ok(())
    })
}

/// In a run's directory while it grows: the checkpoints that come, and those that go.
const LARGER: &str = "checkpoints.larger";
const SMALLER: &str = "checkpoints.smaller";
