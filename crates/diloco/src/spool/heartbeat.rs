//! How a node knows that its trainer is alive.
//!
//! The trainer rewrites a counter, and the node times its changes on its own clock, so clock skew
//! between hosts does not matter. A wrong guess only affects how long the others wait.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use neuroshard_base::files;
use serde::{Deserialize, Serialize};

use super::{Error, Spool, read_json};

/// A thread that beats until this is dropped, however long a training step takes.
#[derive(Debug)]
pub struct Heartbeat {
    changes: Option<Sender<bool>>,
    thread: Option<JoinHandle<()>>,
}

/// The node's view of the heartbeat.
#[derive(Debug, Default)]
pub struct TrainerMonitor {
    /// The newest beat, and when it was first seen.
    seen: Option<(Beat, Instant)>,
    is_alive: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Beat {
    count: u64,
    is_training: bool,
    has_exited: bool,
}

impl Spool {
    /// Starts the heartbeat of the trainer that holds [`Self::lock`].
    pub fn start_heartbeat(&self) -> Result<Heartbeat, Error> {
        let path = self.dir.join(HEARTBEAT);
        let count = read_json::<Beat>(&path)?.map_or(0, |beat| beat.count);
        let mut beat = Beat { count, is_training: false, has_exited: false };
        files::optional(&path, || beat.write(&path));
        let (changes, received) = mpsc::channel();
        let run = move || {
            while !beat.has_exited {
                match received.recv_timeout(BEAT_INTERVAL) {
                    Ok(is_training) => beat.is_training = is_training,
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => beat.has_exited = true,
                }
                // The trainer's own writes report a broken file system.
                _ = files::without_retries(|| beat.write(&path));
            }
        };
        let thread = thread::Builder::new().name("heartbeat".into()).spawn(run);
        let thread = thread.map_err(files::Error::new("start the heartbeat in", &self.dir))?;
        Ok(Heartbeat { changes: Some(changes), thread: Some(thread) })
    }
}

impl Heartbeat {
    /// Tells the other members at once whether to wait for this trainer's updates.
    pub fn set_training(&self, is_training: bool) {
        // The thread ends only on drop.
        _ = self.changes.as_ref().map(|changes| changes.send(is_training));
    }
}

impl Drop for Heartbeat {
    fn drop(&mut self) {
        self.changes = None;
        _ = self.thread.take().map(JoinHandle::join);
    }
}

impl TrainerMonitor {
    /// Reads the heartbeat, which should happen about once a second. Returns whether a trainer is
    /// alive and training.
    pub fn poll(&mut self, spool: &Spool, now: Instant) -> Result<bool, Error> {
        spool.refresh(&spool.dir);
        let beat: Option<Beat> = read_json(&spool.dir.join(HEARTBEAT))?;
        if let Some(beat) = beat.filter(|beat| self.seen.is_none_or(|(seen, _)| seen != *beat)) {
            self.seen = Some((beat, now));
        }
        self.is_alive = self.seen.is_some_and(|(beat, at)| !beat.has_exited && now < at + TIMEOUT);
        Ok(self.is_alive && self.seen.is_some_and(|(beat, _)| beat.is_training))
    }

    /// Whether a trainer was running at the last poll, even if it was loading or auditing.
    pub fn is_alive(&self) -> bool {
        self.is_alive
    }
}

impl Beat {
    /// Writes the next beat, without a sync: it is worthless after a crash.
    fn write(&mut self, path: &Path) -> Result<(), files::Error> {
        self.count = self.count.wrapping_add(1);
        let draft = files::draft_path(path);
        let text = serde_json::to_vec(self).unwrap_or_default();
        let written = files::create_draft(path)?.write_all(&text);
        let written = written.and_then(|()| fs::rename(&draft, path));
        written.map_err(files::Error::new("write", path))
    }
}

const HEARTBEAT: &str = "heartbeat.json";
const BEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Long enough for a busy network file system.
const TIMEOUT: Duration = Duration::from_secs(20);
