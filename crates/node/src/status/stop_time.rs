//! The time at which a node will be stopped. `demo` announces it, because it ends long before the
//! run of its federation would.

use std::path::Path;

use neuroshard_base::files;

use super::{NodeStatus, unix_time};
use crate::Error;

impl NodeStatus {
    /// Tells the node in `dir` the Unix time for its [`Self::stops_at`], or that there is none. It
    /// changes only what the node shows.
    pub fn announce_stop(dir: &Path, time: Option<u64>) -> Result<(), Error> {
        let path = dir.join(STOP_TIME_FILE);
        match time {
            Some(time) => Ok(files::replace(&path, time.to_string().as_bytes())?),
            None => Ok(files::remove_file(&path)?),
        }
    }
}

/// The announced time. One that is long past was left behind by a demo that was killed.
pub(super) fn read(dir: &Path) -> Option<u64> {
    let bytes = files::without_retries(|| files::read(&dir.join(STOP_TIME_FILE))).ok()??;
    let time: u64 = str::from_utf8(&bytes).ok()?.parse().ok()?;
    (unix_time() < time.saturating_add(GRACE_SECONDS)).then_some(time)
}

const STOP_TIME_FILE: &str = "stops-at";
/// A demo may wait this long for open audits, and for its members to stop.
const GRACE_SECONDS: u64 = 60;
