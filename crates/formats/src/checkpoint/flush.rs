//! Starts writeback while a checkpoint is still being written, so the final `fsync` is short.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};

/// Reports write progress to the flushing thread.
pub(super) struct Flush {
    written_bytes: AtomicU64,
    wake: SyncSender<()>,
}

impl Flush {
    /// `bytes` more have been written.
    pub fn add_written(&self, bytes: u64) {
        let before = self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        if before / EVERY_BYTES != (before + bytes) / EVERY_BYTES {
            // One pending wake-up is enough.
            let _ = self.wake.try_send(());
        }
    }
}

/// Runs `write` while a second thread syncs `files`. On success, all data is durable.
pub(super) fn write_and_flush<T, E>(
    files: &[&File],
    write: impl FnOnce(&Flush) -> Result<T, E>,
    failed: impl FnOnce(io::Error) -> E,
) -> Result<T, E> {
    std::thread::scope(|scope| {
        let (wake, woken) = sync_channel(1);
        let flusher = scope.spawn(move || {
            woken.into_iter().try_for_each(|()| files.iter().try_for_each(|f| f.sync_data()))
        });
        let flush = Flush { written_bytes: AtomicU64::new(0), wake };
        let written = write(&flush);
        // Closing the channel ends the thread.
        drop(flush);
        let flushed = match flusher.join() {
            Ok(flushed) => flushed,
            Err(panic) => std::panic::resume_unwind(panic),
        };
        let written = written?;
        flushed.and_then(|()| files.iter().try_for_each(|f| f.sync_all())).map_err(failed)?;
        Ok(written)
    })
}

/// Large enough for full disk throughput, small enough to start early.
const EVERY_BYTES: u64 = 32 << 20;

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn results_and_errors_propagate() {
        let mut file = tempfile::tempfile().unwrap();
        let other = file.try_clone().unwrap();
        let write = |flush: &Flush| {
            let part = vec![7; 1 << 20];
            for _ in 0..(3 * EVERY_BYTES) >> 20 {
                file.write_all(&part)?;
                flush.add_written(1 << 20);
            }
            Ok::<_, io::Error>("done")
        };
        assert_eq!(write_and_flush(&[&other], write, |e| e).unwrap(), "done");
        assert_eq!(other.metadata().unwrap().len(), 3 * EVERY_BYTES);
        let fails = |_: &Flush| Err::<(), _>(io::Error::other("first"));
        assert_eq!(write_and_flush(&[&other], fails, |e| e).unwrap_err().to_string(), "first");
        // A pipe cannot be synced.
        let (_reader, writer) = std::io::pipe().unwrap();
        let pipe = File::from(std::os::fd::OwnedFd::from(writer));
        assert!(write_and_flush(&[&pipe], |_| Ok::<_, io::Error>(()), |e| e).is_err());
    }
}
