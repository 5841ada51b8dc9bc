//! An advisory lock that gives one process at a time the right to modify a directory.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use super::{Error, NO_LINK};

/// An exclusive lock on a directory, released on drop or when the process exits.
#[derive(Debug)]
pub struct DirLock {
    _file: File,
}

/// Another process holds the lock.
#[derive(Debug)]
pub struct Locked {
    /// The name that it gave.
    pub owner: String,
}

impl DirLock {
    /// Locks `dir` for `owner`, or returns the current holder. Always succeeds on file systems
    /// without locking.
    pub fn take(dir: &Path, owner: &str) -> Result<Result<Self, Locked>, Error> {
        let path = dir.join(FILE);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).custom_flags(NO_LINK);
        let mut file = options.open(&path).map_err(Error::new("write", &path))?;
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            let mut owner = String::new();
            // The holder's name is only informative.
            let _ = file.take(MAX_BYTES).read_to_string(&mut owner);
            return Ok(Err(Locked { owner: owner.trim().to_owned() }));
        }
        // The lock works without the name, for example on a full disk.
        let _ = file.set_len(0).and_then(|()| file.write_all(owner.as_bytes()));
        Ok(Ok(Self { _file: file }))
    }

    /// Locks `dir` for this process. Another holder may be about to exit, so this calls `notify`
    /// with its name and waits up to `timeout` before returning it.
    pub fn take_within(
        dir: &Path,
        timeout: Duration,
        notify: impl FnOnce(&str),
    ) -> Result<Result<Self, Locked>, Error> {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let me = format!("process {} on {host}", std::process::id());
        let (started, mut notify) = (Instant::now(), Some(notify));
        loop {
            let owner = match Self::take(dir, &me)? {
                Ok(lock) => return Ok(Ok(lock)),
                Err(Locked { owner }) if owner.is_empty() => "another process".to_owned(),
                Err(Locked { owner }) => owner,
            };
            if started.elapsed() >= timeout {
                return Ok(Err(Locked { owner }));
            }
            if let Some(notify) = notify.take() {
                notify(&owner);
            }
            thread::sleep(POLL_PERIOD);
        }
    }
}

/// The lock file, which outlives the lock.
const FILE: &str = ".lock";

const POLL_PERIOD: Duration = Duration::from_millis(100);

/// The longest holder name that is read.
const MAX_BYTES: u64 = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dir_stays_locked_until_the_guard_drops() {
        let temp = tempfile::tempdir().unwrap();
        let take = |owner: &str| DirLock::take(temp.path(), owner).unwrap();
        let first = take("the first of them").unwrap();
        assert_eq!(take("second").unwrap_err().owner, "the first of them");
        drop(first);
        let second = take("second").unwrap();
        assert_eq!(take("third").unwrap_err().owner, "second");
        assert!(DirLock::take(&temp.path().join("missing"), "x").is_err());
        let mut notified = String::new();
        let notify = |owner: &str| notified = owner.to_owned();
        let refused = DirLock::take_within(temp.path(), Duration::ZERO, notify).unwrap();
        assert_eq!((refused.unwrap_err().owner, notified), ("second".to_owned(), String::new()));
        drop(second);
        assert!(DirLock::take_within(temp.path(), Duration::ZERO, |_| ()).unwrap().is_ok());
    }
}
