//! The files that rank 0 writes about a run's steps.

use crate::metrics::{DeviceRecord, EventFile, StepLog};
use crate::train::{Error, RunSetup};

/// Writes the settings, and opens the metrics log truncated to step `done`, on rank 0.
pub(crate) fn open_log(setup: &RunSetup<'_>, done: u64) -> Result<Option<StepLog>, Error> {
    if !setup.mesh.is_rank_zero() {
        return Ok(None);
    }
    setup.dir.write_config(&setup.config)?;
    write_device(setup)?;
    let path = setup.dir.metrics();
    StepLog::resume(&path, done).map(Some).map_err(Error::file("open", &path))
}

/// A TensorBoard file for the steps after `done`, on rank 0 and if enabled.
pub(crate) fn open_events(setup: &RunSetup<'_>, done: u64) -> Result<Option<EventFile>, Error> {
    if !setup.mesh.is_rank_zero() || !setup.metrics.tensorboard {
        return Ok(None);
    }
    let dir = setup.dir.path();
    let new = EventFile::create(dir, done + 1);
    new.map(Some).map_err(Error::file("create an event file in", dir))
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
