//! The files that rank 0 writes about a run's steps.

use neuroshard_base::diagnostic::{Blame, Diagnose};
use neuroshard_base::files;
use neuroshard_base::metrics::{DeviceRecord, EventFile, StepLog};
use neuroshard_data::DatasetIdentity;

use crate::{Disclosure, Error, RunSetup};

/// Writes the settings, and opens the metrics log truncated to step `done`, on rank 0.
pub(crate) fn open_log(setup: &RunSetup<'_>, done: u64) -> Result<Option<StepLog>, Error> {
    if !setup.mesh.is_rank_zero() {
        return Ok(None);
    }
    setup.dir.write_config(&setup.config)?;
    let dir = &setup.dir;
    files::optional(&dir.device(), || write_device(setup));
    if files::exists(&dir.failure()) {
        files::optional(&dir.failure(), || files::remove_file(&dir.failure()));
    }
    // With it, the run can prepare its dataset again if that is deleted.
    let corpora = setup.loader.corpora();
    if corpora.iter().all(|corpus| corpus.manifest().has_recipe()) {
        files::optional(dir.path(), || DatasetIdentity::save_all(&corpora, dir.path()));
    }
    for path in [dir.path(), &dir.config(), &dir.device(), &dir.privacy_secret()] {
        files::keep(path);
    }
    let path = setup.dir.metrics();
    let log = StepLog::resume(&path, done).map(Some).map_err(Error::file("open", &path));
    let log = files::optional(&path, || log).flatten();
    let first = setup.plan.parent.map_or(0, |parent| parent.step);
    if let Some(logged) = log.as_ref().map(|log| log.resumed_step().unwrap_or(0).max(first))
        && logged < done
    {
        tracing::warn!("{} has lost steps {} to {done}", path.display(), logged + 1);
    }
    Ok(log)
}

/// Keeps the `error` that ends a run until it resumes, on rank 0. A pool goes on without a machine
/// that has failed, so that is no failure of its run.
pub(crate) fn record_failure(setup: &RunSetup<'_>, error: &Error) {
    let failure = error.diagnose();
    let is_final = !setup.policy.can_replace_machines
        || matches!(failure.blame(), Blame::Unknown | Blame::Settings);
    if is_final && setup.mesh.is_rank_zero() {
        files::optional(&setup.dir.failure(), || setup.dir.write_failure(failure));
    }
}

/// Opens `scores.jsonl` truncated to step `done`, on rank 0. A private run keeps no such results.
pub(crate) fn open_scores(setup: &RunSetup<'_>, done: u64) -> Option<StepLog> {
    if !setup.mesh.is_rank_zero() || !setup.plan.privacy.may_depend_on_text(Disclosure::Losses) {
        return None;
    }
    let path = setup.dir.scores();
    files::optional(&path, || StepLog::resume(&path, done).map_err(Error::file("open", &path)))
}

/// A TensorBoard file for the steps after `done`, on rank 0 and if enabled.
pub(crate) fn open_events(setup: &RunSetup<'_>, done: u64) -> Option<EventFile> {
    if !setup.mesh.is_rank_zero() || !setup.metrics.tensorboard {
        return None;
    }
    let dir = setup.dir.path();
    let new = files::retry(dir, || EventFile::create(dir, done + 1));
    files::optional(dir, || new.map_err(Error::file("create an event file in", dir)))
}

/// Records this rank's device.
fn write_device(setup: &RunSetup<'_>) -> Result<(), Error> {
    let record = DeviceRecord {
        device: setup.kernels.describe(),
        profile: setup.plan.precision.name().into(),
        version: env!("CARGO_PKG_VERSION").into(),
    };
    Ok(setup.dir.write_device(&record)?)
}
