//! Saves one checkpoint at a time: while training continues, if there is memory for a copy.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::files::{self, FileBackoff};
use neuroshard_collective::{Communicator, agree};
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{BackgroundWriter, CheckpointLosses, WrittenCheckpoint};

use super::hugging_face::Exporter;
use crate::communication::timeouts::Timeouts;
use crate::observer::{Observer, TrainEvent};
use crate::parallel::SaveMode;
use crate::settings::setup::RunSetup;
use crate::{Error, Trainer};

/// The checkpoints of a run. Every rank calls the same methods in the same order.
pub(crate) struct Saver {
    background: BackgroundWriter,
    /// Step and directory of the last checkpoint.
    saved: Option<(u64, PathBuf)>,
    /// The step of the checkpoint being written, and when that started.
    begun: Option<(u64, Instant)>,
    last_start: Instant,
    /// Complete only on rank 0, which deletes the checkpoints.
    pub losses: CheckpointLosses,
    /// Set while the last attempt has failed.
    failure: Option<SaveFailure>,
    /// On rank 0, if the run writes Hugging Face exports.
    exporter: Option<Exporter>,
    /// A group of all ranks, if the run writes exports.
    exporting: Option<Arc<dyn Communicator>>,
}

/// Consecutive checkpoints that could not be written.
struct SaveFailure {
    error: checkpoint::Error,
    first_at: Instant,
    warned_at: Instant,
    retry_at: Instant,
    /// How many of the errors were not transient.
    lasting: u32,
}

impl Saver {
    /// `saved` is the existing checkpoint, if any. Allocates staging copies of `trainer`'s state,
    /// unless the plan saves synchronously. Collective.
    pub fn new(
        setup: &RunSetup<'_>,
        trainer: &Trainer,
        timeouts: &Timeouts,
        saved: Option<(u64, PathBuf)>,
    ) -> Result<Self, Error> {
        // Disk I/O has its own timeout, independent of the steps'.
        let comm = setup.mesh.world().duplicate()?;
        comm.set_timeout(timeouts.disk_timeout());
        let retention = setup.retention();
        let mut background = BackgroundWriter::new(&setup.dir.checkpoints(), retention, comm)?;
        if setup.plan.save_mode == SaveMode::Background {
            background.reserve(&trainer.contents(&setup.config, &setup.attachments).slices);
        }
        let exporter = agree(setup.mesh.world().as_ref(), Exporter::new(setup, saved.as_ref()))?;
        let exporting = setup.plan.train.export_every > 0;
        let exporting = exporting.then(|| setup.mesh.world().clone());
        Ok(Self {
            background,
            saved,
            begun: None,
            losses: CheckpointLosses::default(),
            failure: None,
            last_start: Instant::now(),
            exporter,
            exporting,
        })
    }

    /// Verifies the state of `trainer` and starts writing it, unless its step is already saved.
    pub fn save(
        &mut self,
        trainer: &mut Trainer,
        setup: &RunSetup<'_>,
        timeouts: &mut Timeouts,
        observer: &mut dyn Observer,
    ) -> Result<(), Error> {
        let step = trainer.steps_done();
        let written = self.saved.as_ref().is_some_and(|(saved, _)| *saved == step);
        if written || self.begun.is_some_and(|(begun, _)| begun == step) {
            return Ok(());
        }
        trainer.verify_state()?;
        let checksum = trainer.state.checksum.value(trainer.kernels.as_ref())?;
        let contents = trainer.contents(&setup.config, &setup.attachments);
        self.wait(timeouts, observer)?;
        self.background.keep_best(self.losses.best_with(step));
        if setup.plan.save_mode == SaveMode::Synchronous {
            self.begun = Some((step, Instant::now()));
            let written =
                self.background.write_synchronously(trainer.kernels(), &contents, Some(checksum));
            // The period counts from here, so that a slow disk leaves time to train.
            self.last_start = Instant::now();
            return self.note(written.map(Some), timeouts, observer);
        }
        self.background.start(trainer.kernels(), contents, Some(checksum))?;
        self.last_start = Instant::now();
        self.begun = Some((step, self.last_start));
        Ok(())
    }

    /// Saves the state of `trainer`, and waits until it is on disk, through transient errors.
    pub fn save_and_wait(
        &mut self,
        trainer: &mut Trainer,
        setup: &RunSetup<'_>,
        timeouts: &mut Timeouts,
        observer: &mut dyn Observer,
    ) -> Result<(), Error> {
        let mut backoff = FileBackoff::default();
        loop {
            self.save(trainer, setup, timeouts, observer)?;
            self.wait(timeouts, observer)?;
            let Some(failure) = self.failure.take() else { return Ok(()) };
            let mut wait = || !files::is_transient(&failure.error) || backoff.wait();
            let mut retries = [u8::from(setup.mesh.is_rank_zero() && wait())];
            setup.mesh.world().broadcast(0, &mut retries)?;
            if retries[0] == 0 {
                return Err(failure.error.into());
            }
            self.failure = Some(failure);
        }
    }

    /// Whether it is time to make up for a failed checkpoint, by this rank's clock.
    pub fn is_retry_due(&self) -> bool {
        self.begun.is_none()
            && self.failure.as_ref().is_some_and(|it| Instant::now() >= it.retry_at)
    }

    /// Whether the last checkpoint has been purged. Only rank 0 is sure to see it.
    pub fn is_purged(&self) -> bool {
        let is_idle = self.begun.is_none() && self.failure.is_none();
        let is_gone = |(_, dir): &(u64, PathBuf)| !files::exists(&dir.join(checkpoint::FILES[0]));
        is_idle && files::without_retries(|| self.saved.as_ref().is_some_and(is_gone))
    }

    /// The time since a checkpoint was last started, or since the start of the run.
    pub fn unsaved_time(&self) -> Duration {
        self.last_start.elapsed()
    }

    /// Polls whether the checkpoint being written is complete.
    pub fn poll(
        &mut self,
        setup: &RunSetup<'_>,
        timeouts: &mut Timeouts,
        observer: &mut dyn Observer,
    ) -> Result<(), Error> {
        let written = self.background.poll(setup.mesh.world().as_ref());
        self.note(written, timeouts, observer)?;
        if let Some(exporter) = &mut self.exporter {
            exporter.poll(observer);
        }
        Ok(())
    }

    /// Waits for all pending writes.
    pub fn wait(
        &mut self,
        timeouts: &mut Timeouts,
        observer: &mut dyn Observer,
    ) -> Result<(), Error> {
        let written = self.background.wait();
        self.note(written, timeouts, observer)
    }

    /// Waits for all pending writes, and returns the last checkpoint.
    pub fn finish(
        &mut self,
        timeouts: &mut Timeouts,
        observer: &mut dyn Observer,
    ) -> Result<Option<PathBuf>, Error> {
        self.wait(timeouts, observer)?;
        self.finish_exports(observer)?;
        Ok(self.saved.clone().map(|(_, path)| path))
    }

    /// Waits for the Hugging Face exports. Rank 0 keeps reporting, so that no other rank times out.
    fn finish_exports(&mut self, observer: &mut dyn Observer) -> Result<(), Error> {
        let Some(world) = &self.exporting else { return Ok(()) };
        loop {
            let busy = self.exporter.as_mut().is_some_and(|exporter| exporter.poll(observer));
            let mut busy = [u8::from(busy)];
            world.broadcast(0, &mut busy)?;
            if busy[0] == 0 {
                return Ok(());
            }
            thread::sleep(EXPORT_POLL);
        }
    }

    fn note(
        &mut self,
        written: Result<Option<WrittenCheckpoint>, checkpoint::Error>,
        timeouts: &mut Timeouts,
        observer: &mut dyn Observer,
    ) -> Result<(), Error> {
        let written = match written {
            Err(error) if error.is_write_failure() => return self.note_failure(error, observer),
            written => written?,
        };
        let Some(WrittenCheckpoint { step, path, hash }) = written else { return Ok(()) };
        self.failure = None;
        self.losses.add_checkpoint(step);
        if let Some((_, begun)) = self.begun.take() {
            timeouts.record_save(begun.elapsed());
        }
        observer.observe(&TrainEvent::Saved { step, path: &path, hash });
        if let Some(exporter) = &mut self.exporter {
            exporter.offer(step, &path, observer);
        }
        self.saved = Some((step, path));
        Ok(())
    }

    /// Warns, and schedules the next attempt. Fails if none can be expected to succeed.
    fn note_failure(
        &mut self,
        error: checkpoint::Error,
        observer: &mut dyn Observer,
    ) -> Result<(), Error> {
        let step = self.begun.take().map_or(0, |(step, _)| step);
        let earlier = self.failure.as_ref();
        let lasting = earlier.map_or(0, |it| it.lasting) + u32::from(!files::is_transient(&error));
        if lasting >= MAX_LASTING_FAILURES {
            return Err(error.into());
        }
        let now = Instant::now();
        let first_at = earlier.map_or(now, |it| it.first_at);
        let warned_at = earlier.map(|it| it.warned_at).filter(|at| now - *at < WARNING_INTERVAL);
        if warned_at.is_none() {
            let why = error.diagnose().summary_with_os_remedy();
            let warning = format!("step {step} was not saved: {why}; trying again");
            observer.observe(&TrainEvent::Warning(&warning));
        }
        let warned_at = warned_at.unwrap_or(now);
        let retry_at = now + (now - first_at).clamp(MIN_RETRY_PAUSE, MAX_RETRY_PAUSE);
        self.failure = Some(SaveFailure { error, first_at, warned_at, retry_at, lasting });
        Ok(())
    }
}

/// How often rank 0 polls for the end of an export.
const EXPORT_POLL: Duration = Duration::from_millis(20);
/// A purge can take one checkpoint's directory. A missing permission takes all, and a run that can
/// never save must not train for days.
const MAX_LASTING_FAILURES: u32 = 3;
const MIN_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Each attempt stalls training for a copy of the state.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(60);
const WARNING_INTERVAL: Duration = Duration::from_secs(600);
