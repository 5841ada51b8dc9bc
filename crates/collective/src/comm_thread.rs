//! Overlaps communication with computation: a thread that runs collectives in submission order.
//!
//! Neither MPI nor sockets make progress on their own. Each gradient bucket is handed to this
//! thread as soon as it is complete, and is reduced while the backward pass continues. Every rank
//! must submit the same tasks in the same order.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::{Communicator, Error};

type CommTask = Box<dyn FnOnce(&dyn Communicator) + Send>;

/// A communicator with a thread of its own.
#[derive(Debug)]
pub struct CommThread {
    tasks: Option<SyncSender<CommTask>>,
    thread: Option<JoinHandle<()>>,
}

/// The future result of a task.
#[derive(Debug)]
#[must_use = "a task may fail: wait for it"]
pub struct PendingResult<T>(Receiver<Result<T, Error>>);

impl CommThread {
    /// Starts a thread with exclusive use of `comm`; split it off first.
    pub fn new(comm: Arc<dyn Communicator>) -> Result<Self, Error> {
        let (tasks, queue) = sync_channel::<CommTask>(QUEUE);
        let body = move || queue.into_iter().for_each(|task| task(comm.as_ref()));
        let thread = std::thread::Builder::new().name("comm".into()).spawn(body);
        let thread = thread.map_err(Error::system("starting a thread"))?;
        Ok(Self { tasks: Some(tasks), thread: Some(thread) })
    }

    /// Lets the remaining tasks finish in the background, so that dropping does not wait for them.
    pub fn detach(&mut self) {
        self.thread = None;
    }

    /// Runs `task` after those submitted before it.
    pub fn submit<T: Send + 'static>(
        &self,
        task: impl FnOnce(&dyn Communicator) -> Result<T, Error> + Send + 'static,
    ) -> PendingResult<T> {
        let (sender, receiver) = sync_channel(1);
        let task: CommTask = Box::new(move |comm| {
            // The receiver may be gone.
            let _ = sender.send(task(comm));
        });
        if let Some(tasks) = &self.tasks {
            // The thread ends only when `tasks` is gone, or by a panic, which `wait` reports.
            let _ = tasks.send(task);
        }
        PendingResult(receiver)
    }
}

impl<T> PendingResult<T> {
    /// Waits for the task. The communicator's timeout bounds the wait.
    pub fn wait(self) -> Result<T, Error> {
        self.0.recv().unwrap_or_else(|_| {
            let what = "a communication task";
            let cause = "its thread ended".to_owned();
            Err(Error::Transport { what: what.into(), cause })
        })
    }
}

impl Drop for CommThread {
    fn drop(&mut self) {
        self.tasks = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Queue capacity: more than the buckets of a step.
const QUEUE: usize = 4096;
