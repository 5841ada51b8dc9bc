//! Keeps the status line of a running member on a thread of its own, and sums up at the end.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use neuroshard_base::files;
use neuroshard_node::{NodePhase, NodeStatus, unix_time};

use super::{Listener, Narrator, ShownSamples, open_matters};
use crate::cli::output::Stdout;
use crate::cli::terminal::{self, ScreenLine, StatusLine, StatusPart, count};
use crate::job::StopSignal;
use crate::job::federation::NodeDir;

/// Follows a member until it is dropped.
pub struct Narration {
    /// The thread ends when this is dropped.
    running: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The state of that thread.
struct Follower {
    dir: NodeDir,
    listener: Listener,
    line: StatusLine,
    /// The Unix time at which it started.
    started: u64,
    narrator: Option<Narrator>,
    /// The last status, and when its time last changed.
    last: Option<(NodeStatus, Instant)>,
    samples: ShownSamples,
}

impl Narration {
    /// Follows the member in `dir`.
    pub fn start(dir: &NodeDir, listener: Listener, stop: &StopSignal) -> Self {
        let mut follower = Follower {
            dir: dir.clone(),
            listener,
            line: StatusLine::until(stop),
            started: unix_time(),
            narrator: None,
            last: None,
            samples: ShownSamples::default(),
        };
        let (running, end) = mpsc::channel();
        let follow = move || {
            follower.read();
            while end.recv_timeout(POLL_PERIOD) == Err(RecvTimeoutError::Timeout) {
                if terminal::is_live() {
                    follower.read();
                    follower.show();
                }
            }
            follower.read();
            follower.sum_up();
        };
        // While the disk fails, the last status stays on the screen.
        let thread = thread::Builder::new().name("narrator".into());
        let thread = thread.spawn(|| files::without_retries(follow)).ok();
        Self { running: Some(running), thread }
    }
}

impl Drop for Narration {
    fn drop(&mut self) {
        self.running = None;
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}

impl Follower {
    fn read(&mut self) {
        let Some(status) = NodeStatus::read(self.dir.path()) else { return };
        let narrator = self.narrator.get_or_insert_with(|| Narrator::new(&status, self.listener));
        narrator.note_losses(&status);
        let unchanged = self.last.take().filter(|(last, _)| last.time == status.time);
        self.last = Some((status, unchanged.map_or_else(Instant::now, |(_, since)| since)));
    }

    fn show(&mut self) {
        // A node in this process has not written a status yet, or is about to end.
        let is_current = |status: &NodeStatus| {
            self.listener == Listener::Trainer
                || (status.time >= self.started && status.phase != NodePhase::Stopped)
        };
        let last = self.last.as_ref().filter(|(status, _)| is_current(status));
        let (Some(narrator), Some((status, since))) = (&mut self.narrator, last) else {
            return self.line.set(vec![StatusPart::new(0, "waiting for the node")]);
        };
        terminal::show(&self.samples.at_start(self.dir.path()));
        // A node in this process reports its events itself.
        if self.listener == Listener::Trainer {
            narrator.follow(status);
        }
        // A trainer's host may have another clock than the node's.
        self.line.set(narrator.status_parts(status, status.time + since.elapsed().as_secs()));
    }

    /// Says what has come of the member's work, and what is still open. A trainer's job has an
    /// ending of its own.
    fn sum_up(&self) {
        let (Some(narrator), Some((status, _))) = (&self.narrator, &self.last) else { return };
        if self.listener == Listener::Trainer || status.time < self.started {
            return;
        }
        let mut lines = self.samples.at_end(self.dir.path());
        lines.extend([ScreenLine::Blank, ScreenLine::field("model", &status.model)]);
        lines.extend(narrator.results(status));
        let updates = count(status.contribution.updates, "update");
        lines.push(ScreenLine::field("your work", format!("{updates} counted")));
        lines.extend(open_matters(status));
        _ = Stdout::new().show(&lines);
    }
}

const POLL_PERIOD: Duration = Duration::from_millis(500);
