//! Overlaps communication with computation: a thread that runs collectives in submission order.
//!
//! Neither MPI nor sockets make progress on their own. Each gradient bucket is handed to this
//! thread as soon as it is complete, and is reduced while the backward pass continues. Every rank
//! must submit the same jobs in the same order.

use std::fmt;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::{Communicator, Error};

type Job = Box<dyn FnOnce(&dyn Communicator) + Send>;

/// A communicator with a thread of its own.
pub struct CommThread {
    jobs: Option<SyncSender<Job>>,
    thread: Option<JoinHandle<()>>,
}

/// The future result of a job.
#[derive(Debug)]
#[must_use = "a job may fail: wait for it"]
pub struct PendingResult<T>(Receiver<Result<T, Error>>);

impl CommThread {
    /// Starts a thread with exclusive use of `comm`; split it off first.
    pub fn new(comm: Arc<dyn Communicator>) -> Result<Self, Error> {
        let (jobs, queue) = sync_channel::<Job>(QUEUE);
        let body = move || queue.into_iter().for_each(|job| job(comm.as_ref()));
        let thread = std::thread::Builder::new().name("comm".into()).spawn(body).map_err(|e| {
            Error::Transport { what: "starting a thread".into(), cause: e.to_string() }
        })?;
        Ok(Self { jobs: Some(jobs), thread: Some(thread) })
    }

    /// Lets the remaining jobs finish in the background, so that dropping does not wait for them.
    pub fn detach(&mut self) {
        self.thread = None;
    }

    /// Runs `job` after those submitted before it.
    pub fn submit<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn Communicator) -> Result<T, Error> + Send + 'static,
    ) -> PendingResult<T> {
        let (sender, receiver) = sync_channel(1);
        let job: Job = Box::new(move |comm| {
            // The receiver may be gone.
            let _ = sender.send(job(comm));
        });
        if let Some(jobs) = &self.jobs {
            // The thread ends only when `jobs` is gone, or by a panic, which `wait` reports.
            let _ = jobs.send(job);
        }
        PendingResult(receiver)
    }
}

impl<T> PendingResult<T> {
    /// Waits for the job. The communicator's timeout bounds the wait.
    pub fn wait(self) -> Result<T, Error> {
        self.0.recv().unwrap_or_else(|_| {
            let what = "a communication job";
            let cause = "its thread ended".to_owned();
            Err(Error::Transport { what: what.into(), cause })
        })
    }
}

impl Drop for CommThread {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl fmt::Debug for CommThread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CommThread")
    }
}

/// Queue capacity: more than the buckets of a step.
const QUEUE: usize = 4096;
