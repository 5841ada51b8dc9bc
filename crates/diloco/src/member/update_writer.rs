//! Writes an update to the spool while the next inner steps run. At 7B parameters, that takes about
//! as long as a step.

use std::thread::{self, JoinHandle};

use neuroshard_protocol::UpdateReceipt;

use crate::spool::{Error, Spool, UpdateWork};

/// At most one write in progress. Dropping it waits, so none outlives the spool's lock.
#[derive(Debug, Default)]
pub(super) struct UpdateWriter(Option<JoinHandle<Result<(), Error>>>);

impl UpdateWriter {
    /// Starts [`Spool::write_update`]. Fails if the previous write has.
    pub fn start(
        &mut self,
        spool: Spool,
        receipt: UpdateReceipt,
        work: UpdateWork,
        bytes: Vec<u8>,
    ) -> Result<(), Error> {
        self.wait()?;
        self.0 = Some(thread::spawn(move || spool.write_update(&receipt, work, &bytes)));
        Ok(())
    }

    /// Fails if the write has failed by now.
    pub fn check(&mut self) -> Result<(), Error> {
        if self.0.as_ref().is_some_and(JoinHandle::is_finished) { self.wait() } else { Ok(()) }
    }

    /// Waits for the outcome of the write.
    pub fn wait(&mut self) -> Result<(), Error> {
        let Some(thread) = self.0.take() else { return Ok(()) };
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for UpdateWriter {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            _ = thread.join();
        }
    }
}
