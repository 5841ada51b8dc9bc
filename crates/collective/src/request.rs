//! The handle of a non-blocking send or receive.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError, sync_channel};
use std::time::Duration;

use neuroshard_base::timeout::Countdown;

use super::Error;
use super::timeout::{RankWait, outage_allowance};

/// The largest tag of a message. The MPI standard promises tags up to 32,767, and the link over MPI
/// needs one for itself.
pub(super) const LARGEST_TAG: u32 = 32_766;

/// A send or receive that was started. It owns its bytes until it completes.
#[derive(Debug)]
#[must_use = "a transfer may fail: wait for it"]
pub struct Request {
    peer: usize,
    end: Receiver<Result<Vec<u8>, Error>>,
    watch: Option<Arc<StallWatch>>,
}

/// The timeout policy of a link whose job recovers from a stalled rank.
#[derive(Debug, Default)]
pub struct StallWatch {
    /// No wait times out sooner.
    pub min_timeout: Duration,
    /// Whether a wait has timed out.
    pub has_fired: AtomicBool,
}

impl StallWatch {
    /// The `usual` timeout without its allowance for outages: replacing a rank is faster than
    /// waiting for it.
    fn timeout(&self, usual: Duration) -> Duration {
        usual.saturating_sub(outage_allowance()).max(self.min_timeout)
    }
}

/// The other end of a [`Request`], for the code that does the transfer.
#[derive(Debug)]
pub struct Completer(SyncSender<Result<Vec<u8>, Error>>);

impl Completer {
    /// Completes the transfer with the bytes received, the bytes sent (for reuse), or a failure.
    pub fn finish(self, result: Result<Vec<u8>, Error>) {
        // The receiver may already be dropped.
        let _ = self.0.send(result);
    }
}

impl Request {
    /// A transfer with rank `peer`, and its other end.
    pub fn new(peer: usize) -> (Self, Completer) {
        let (sender, end) = sync_channel(1);
        (Self { peer, end, watch: None }, Completer(sender))
    }

    /// A transfer that has already completed.
    pub fn completed(peer: usize, result: Result<Vec<u8>, Error>) -> Self {
        let (request, completion) = Self::new(peer);
        completion.finish(result);
        request
    }

    /// A failed transfer if `peer` is not one of `size` ranks or `tag` is too large.
    pub fn invalid(peer: usize, size: usize, tag: u32) -> Option<Self> {
        let what = if peer >= size {
            format!("rank {peer} of {size} does not exist")
        } else if tag > LARGEST_TAG {
            format!("tag {tag} is above {LARGEST_TAG}")
        } else {
            return None;
        };
        Some(Self::completed(peer, Err(Error::Group { what })))
    }

    /// The same transfer, waited for under `watch`.
    pub fn watched_by(self, watch: &Arc<StallWatch>) -> Self {
        Self { watch: Some(watch.clone()), ..self }
    }

    pub fn peer(&self) -> usize {
        self.peer
    }

    /// The bytes, if the transfer has completed.
    pub fn poll(&mut self) -> Option<Result<Vec<u8>, Error>> {
        match self.end.try_recv() {
            Ok(result) => Some(result),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => Some(Err(Error::Lost { rank: self.peer })),
        }
    }

    /// Waits at most `timeout` for the transfer to complete. A suspension does not count.
    pub fn wait(self, timeout: Duration) -> Result<Vec<u8>, Error> {
        let timeout = self.watch.as_ref().map_or(timeout, |watch| watch.timeout(timeout));
        let mut wait = RankWait::new(timeout);
        let mut sleep = timeout.min(Countdown::MAX_SLEEP);
        loop {
            match self.end.recv_timeout(sleep) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Disconnected) => return Err(Error::Lost { rank: self.peer }),
                Err(RecvTimeoutError::Timeout) => {}
            }
            sleep = wait.next_sleep(|| vec![self.peer]).inspect_err(|_| {
                if let Some(watch) = &self.watch {
                    watch.has_fired.store(true, Ordering::Relaxed);
                }
            })?;
        }
    }
}
