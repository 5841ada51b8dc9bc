//! An advisory lock that gives one process at a time the right to modify a directory.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use super::{Error, NO_LINK};

/// The right to change a directory. It ends with this value, or with the process, however that ends.
#[derive(Debug)]
pub struct DirLock {
    _file: File,
}

impl DirLock {
    /// Takes a directory for `owner`, or gives the owner that has it. File systems that know no locks
    /// let everybody have it.
    pub fn take(dir: &Path, owner: &str) -> Result<Result<Self, String>, Error> {
        let path = dir.join(FILE);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).custom_flags(NO_LINK);
        let mut file = options.open(&path).map_err(Error::new("write", &path))?;
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            let mut owner = String::new();
            // Without its name there is still an owner.
            let _ = file.take(MAX_BYTES).read_to_string(&mut owner);
            return Ok(Err(owner.trim().to_owned()));
        }
        // The name helps people; the lock works without it, as on a full disk.
        let _ = file.set_len(0).and_then(|()| file.write_all(owner.as_bytes()));
        Ok(Ok(Self { _file: file }))
    }

    /// Takes a directory for this process. Another one that has it may just be ending: it gets `timeout`
    /// for that, and `notify` is told which one it is. If it stays, its name is returned.
    pub fn take_within(
        dir: &Path,
        timeout: Duration,
        notify: impl FnOnce(&str),
    ) -> Result<Result<Self, String>, Error> {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let me = format!("process {} on {host}", std::process::id());
        let (started, mut notify) = (Instant::now(), Some(notify));
        loop {
            let owner = match Self::take(dir, &me)? {
                Ok(lock) => return Ok(Ok(lock)),
                Err(owner) if owner.is_empty() => "another process".to_owned(),
                Err(owner) => owner,
            };
            if started.elapsed() >= timeout {
                return Ok(Err(owner));
            }
            if let Some(notify) = notify.take() {
                notify(&owner);
            }
            thread::sleep(POLL_PERIOD);
        }
    }
}

/// The locked file. The system forgets the lock, the file may stay.
const FILE: &str = ".lock";

/// So often a process looks whether another one has ended.
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// More of an owner is not read.
const MAX_BYTES: u64 = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_has_a_folder_until_it_lets_go() {
        let temp = tempfile::tempdir().unwrap();
        let take = |owner: &str| DirLock::take(temp.path(), owner).unwrap();
        let first = take("the first of them").unwrap();
        assert_eq!(take("second").unwrap_err(), "the first of them");
        drop(first);
        let second = take("second").unwrap();
        assert_eq!(take("third").unwrap_err(), "second");
        assert!(DirLock::take(&temp.path().join("missing"), "x").is_err());
        let mut notified = String::new();
        let notify = |owner: &str| notified = owner.to_owned();
        let refused = DirLock::take_within(temp.path(), Duration::ZERO, notify).unwrap();
        assert_eq!((refused.unwrap_err(), notified), ("second".to_owned(), String::new()));
        drop(second);
        assert!(DirLock::take_within(temp.path(), Duration::ZERO, |_| ()).unwrap().is_ok());
    }
}
