//! Asynchronous checkpointing: one checkpoint at a time is written while training continues.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::hugging_face::Exporter;
use crate::checkpoint::{BackgroundWriter, WrittenCheckpoint};
use crate::collective::{Communicator, agree};
use crate::train::communication::timeouts::Timeouts;
use crate::train::integrity::recovery::retention;
use crate::train::observer::{Observer, TrainEvent};
use crate::train::settings::setup::RunSetup;
use crate::train::{Error, Trainer};

/// The checkpoints of a run. Every rank calls the same methods in the same order.
pub(crate) struct Saver {
    background: BackgroundWriter,
    /// Step and directory of the last checkpoint.
    saved: Option<(u64, PathBuf)>,
    /// The step of the checkpoint being written, and when that started.
    begun: Option<(u64, Instant)>,
    last_start: Instant,
    /// On rank 0, if the run writes Hugging Face exports.
    exporter: Option<Exporter>,
    /// A group of all ranks, if the run writes exports.
    exporting: Option<Arc<dyn Communicator>>,
}

impl Saver {
    /// `saved` is the existing checkpoint, if any. Allocates staging copies of `trainer`'s state.
    /// Collective.
    pub fn new(
        setup: &RunSetup<'_>,
        trainer: &Trainer,
        timeouts: &Timeouts,
        saved: Option<(u64, PathBuf)>,
    ) -> Result<Self, Error> {
        // Disk I/O has its own timeout, independent of the steps'.
        let comm = setup.mesh.world().split_with_own_timeout(0)?;
        comm.set_timeout(timeouts.disk_timeout());
        let retention = retention(setup);
        let mut background = BackgroundWriter::new(&setup.dir.checkpoints(), retention, comm)?;
        background.reserve(&trainer.contents(&setup.config, &setup.attachments).slices);
        let exporter = agree(setup.mesh.world().as_ref(), Exporter::new(setup, saved.as_ref()))?;
        let exporting = setup.plan.train.export_every > 0;
        let exporting = exporting.then(|| setup.mesh.world().clone());
        Ok(Self { background, saved, begun: None, last_start: Instant::now(), exporter, exporting })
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
        let before = self.background.start(trainer.kernels(), contents, Some(checksum))?;
        self.note(before, timeouts, observer);
        self.last_start = Instant::now();
        self.begun = Some((step, self.last_start));
        Ok(())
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
        let written = self.background.poll(setup.mesh.world().as_ref())?;
        self.note(written, timeouts, observer);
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
        let written = self.background.wait()?;
        self.note(written, timeouts, observer);
        Ok(())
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
        written: Option<WrittenCheckpoint>,
        timeouts: &mut Timeouts,
        observer: &mut dyn Observer,
    ) {
        let Some(WrittenCheckpoint { step, path, hash }) = written else { return };
        if let Some((_, begun)) = self.begun.take() {
            timeouts.record_save(begun.elapsed());
        }
        observer.observe(&TrainEvent::Saved { step, path: &path, hash });
        if let Some(exporter) = &mut self.exporter {
            exporter.offer(step, &path, observer);
        }
        self.saved = Some((step, path));
    }
}

/// How often rank 0 polls for the end of an export.
const EXPORT_POLL: Duration = Duration::from_millis(20);
