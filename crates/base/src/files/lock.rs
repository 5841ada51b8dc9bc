//! An advisory lock that gives one process at a time the right to modify a directory.
//!
//! `flock` alone is not enough: on many cluster file systems it holds only within a host (Lustre
//! with `localflock`, NFS with `nolock`), or fails. So the lock is also a lease. Its holder
//! rewrites a counter every second, and a contender takes over only after watching the counter stay
//! unchanged for `LEASE`. No clocks are compared. If both share a working `flock`, it decides
//! immediately.
//!
//! The lock is the file `.lock-N` with the highest N. Taking it means creating the next one, which
//! is atomic on every file system, and needs no write access to another user's file.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::fs::OFlags;

use super::{Error, NO_LINK, kept, list_names, retry, without_retries};
use crate::timeout::Countdown;

/// An exclusive lock on a directory, released on drop or when the process exits. A process that
/// loses it, because it was suspended while another took over, exits with an error.
#[derive(Debug)]
pub struct DirLock {
    file: File,
    path: PathBuf,
    is_removable: Arc<AtomicBool>,
    /// Dropping the sender ends the thread.
    renewal: Option<(Sender<()>, JoinHandle<()>)>,
}

/// Another process holds the lock.
#[derive(Debug)]
pub struct Locked {
    /// Which process, and on which host.
    pub owner: String,
}

impl DirLock {
    /// Locks `dir`, or returns its holder. If that was on another host, this takes a second if it
    /// is alive, and `LEASE` after its crash.
    pub fn take(dir: &Path) -> Result<Result<Self, Locked>, Error> {
        retry(dir, || Self::take_with_lease(dir, LEASE))
    }

    /// Like [`Self::take`], but the holder may be about to exit, so this calls `notify` with its
    /// name and waits up to `timeout` before returning it.
    pub fn take_within(
        dir: &Path,
        timeout: Duration,
        notify: impl FnOnce(&str),
    ) -> Result<Result<Self, Locked>, Error> {
        let started = Instant::now();
        let mut notify = Some(notify);
        loop {
            match Self::take(dir)? {
                Err(Locked { owner }) if started.elapsed() < timeout => {
                    if let Some(notify) = notify.take() {
                        notify(&owner);
                    }
                }
                taken => return Ok(taken),
            }
            thread::sleep(POLL_PERIOD);
        }
    }

    /// The holder of the lock on `dir`, without taking it or writing anything. This takes a second
    /// if the holder is on another host, and a little longer soon after its crash.
    pub fn peek(dir: &Path) -> Option<Locked> {
        let path = lock_path(dir, generations(dir).ok()?.max()?);
        let age = fs::metadata(&path).ok()?.modified().ok()?.elapsed().unwrap_or_default();
        let wait = if age < MAX_CLOCK_SKEW { 2 * RENEWAL_PERIOD } else { Duration::ZERO };
        holder(&path, wait).ok()?
    }

    /// Lets another process remove the directory: a deleted lock file is then not restored.
    pub fn allow_removal(&self) {
        self.is_removable.store(true, Ordering::Relaxed);
    }

    /// The lock file, which outlives the lock.
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn take_with_lease(dir: &Path, lease: Duration) -> Result<Result<Self, Locked>, Error> {
        let dir = &std::path::absolute(dir).map_err(Error::new("lock", dir))?;
        for _ in 0..MAX_ATTEMPTS {
            let last = generations(dir)?.max();
            let holder = last.map_or(Ok(None), |last| holder(&lock_path(dir, last), lease));
            let next = last.map_or(1, |last| last.saturating_add(1));
            let lock = match holder {
                Ok(Some(locked)) => return Ok(Err(locked)),
                Ok(None) => Self::create(dir, next),
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => Err(error),
            };
            let lock = match lock {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                created => created.map_err(Error::new("write to", dir))?,
            };
            // Others may have taken and removed this generation while this process was slow.
            if generations(dir)?.all(|other| other <= next) {
                let older = generations(dir)?.filter(|other| *other < next);
                for other in older {
                    _ = fs::remove_file(lock_path(dir, other));
                }
                return Ok(Ok(lock));
            }
        }
        Ok(Err(Locked { owner: UNKNOWN.into() }))
    }

    fn create(dir: &Path, generation: u64) -> io::Result<Self> {
        let path = lock_path(dir, generation);
        let file = create_record(&path)?;
        let first = file.try_clone()?;
        let (stop, stopped) = mpsc::channel();
        let dir = dir.to_owned();
        let is_removable = Arc::new(AtomicBool::new(false));
        let may_vanish = is_removable.clone();
        let renew = move || {
            let mut count = 0;
            let mut restored = None;
            while stopped.recv_timeout(RENEWAL_PERIOD) == Err(RecvTimeoutError::Timeout) {
                count += 1;
                let own = restored.as_ref().unwrap_or(&first);
                let restores = !may_vanish.load(Ordering::Relaxed);
                restored =
                    without_retries(|| renew(&dir, generation, own, count, restores)).or(restored);
            }
            if let Some(file) = restored {
                _ = file.write_all_at(RELEASED.as_bytes(), 0);
            }
        };
        let thread = thread::Builder::new().name("lock".into()).spawn(renew);
        let thread = thread.inspect_err(|_| _ = fs::remove_file(&path))?;
        Ok(Self { file, path, is_removable, renewal: Some((stop, thread)) })
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.renewal.take() {
            drop(stop);
            _ = thread.join();
        }
        // In place, so that it works on a full disk. If it fails, the lease expires.
        _ = self.file.write_all_at(RELEASED.as_bytes(), 0);
    }
}

/// Creates a lock file that names this process, and holds its `flock`.
fn create_record(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o644).open(path)?;
    // This waits only for contenders that are looking at the file.
    let scope = file.lock().ok().and_then(|()| flock_scope(path)).unwrap_or_default();
    let record = format!("{:020}\n{}\n{scope}\n", 0, this_process());
    file.write_all_at(record.as_bytes(), 0).inspect_err(|_| _ = fs::remove_file(path))?;
    Ok(file)
}

/// Writes the next count, or exits the process if another has taken over. All writers are
/// crash-safe, but two at once are not. Returns the new lock file if it `restores` a purged one.
fn renew(dir: &Path, generation: u64, own: &File, count: u64, restores: bool) -> Option<File> {
    let path = lock_path(dir, generation);
    if is_replaced(&path, own) {
        exit_after_takeover(dir);
    }
    // NFS sends the write when the file is closed.
    let file = OpenOptions::new().write(true).custom_flags(FLAGS).open(&path);
    let written = file.and_then(|file| file.write_all_at(format!("{count:020}").as_bytes(), 0));
    let error = written.err()?;
    let is_purged = error.kind() == io::ErrorKind::NotFound;
    // After a purge, a contender starts again from the first generation.
    let is_held = |other| matches!(holder(&lock_path(dir, other), LEASE), Ok(Some(_)));
    if generations(dir).ok()?.any(|other| other > generation || is_purged && is_held(other)) {
        exit_after_takeover(dir);
    }
    (is_purged && restores)
        .then(|| create_record(&path))?
        .ok()
        .inspect(|_| kept::warn_restored(&path))
}

/// Whether a contender has created `path` anew, after a purge of the `own` file.
fn is_replaced(path: &Path, own: &File) -> bool {
    matches!((fs::metadata(path), own.metadata()), (Ok(found), Ok(own)) if found.ino() != own.ino())
}

fn exit_after_takeover(dir: &Path) -> ! {
    let dir = dir.display();
    tracing::error!("another process has taken over {dir} while this one was unresponsive");
    std::process::exit(1)
}

/// The live holder of the lock file at `path`, if there is one.
fn holder(path: &Path, lease: Duration) -> io::Result<Option<Locked>> {
    let first = read_record(path)?;
    if first.starts_with(RELEASED) {
        return Ok(None);
    }
    let owner = |record: &str| record.lines().nth(1).unwrap_or(UNKNOWN).to_owned();
    let file = open(path)?;
    match file.try_lock_shared() {
        Err(TryLockError::WouldBlock) => return Ok(Some(Locked { owner: owner(&first) })),
        Ok(()) if flock_scope(path).is_some_and(|it| first.lines().nth(2) == Some(&it)) => {
            return Ok(None);
        }
        _ => drop(file),
    }
    // While the file server is paused, or the job suspended, the holder cannot renew either.
    let countdown = Countdown::new(lease);
    let mut has_warned = false;
    loop {
        let left = countdown.left();
        let record = read_record(path)?;
        if record != first {
            return Ok((!record.starts_with(RELEASED)).then(|| Locked { owner: owner(&record) }));
        } else if left.is_zero() {
            return Ok(None);
        } else if !has_warned && lease - left > 3 * RENEWAL_PERIOD {
            let path = path.display();
            let owner = owner(&first);
            let seconds = lease.as_secs();
            tracing::warn!("{path}: {owner} seems to have crashed; its lock ends in {seconds} s");
            has_warned = true;
        }
        thread::sleep(POLL_PERIOD);
    }
}

/// Names the kernel and the mount within which the caller's `flock` of `path` holds. `None` if it
/// has no effect.
fn flock_scope(path: &Path) -> Option<String> {
    let file = open(path).ok()?;
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_else(|_| host());
    let scope = format!("{} {}", boot.trim(), file.metadata().ok()?.dev());
    matches!(file.try_lock(), Err(TryLockError::WouldBlock)).then_some(scope)
}

/// The counter, the holder and its [`flock_scope`], one per line. NFS refreshes a file on opening.
fn read_record(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    open(path)?.take(MAX_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Opens a lock file, if possible for writing, which an exclusive `flock` needs on NFS.
fn open(path: &Path) -> io::Result<File> {
    let open = |write| OpenOptions::new().read(true).write(write).custom_flags(FLAGS).open(path);
    open(true).or_else(|_| open(false))
}

fn generations(dir: &Path) -> Result<impl Iterator<Item = u64>, Error> {
    Ok(list_names(dir)?.into_iter().filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok()))
}

fn lock_path(dir: &Path, generation: u64) -> PathBuf {
    dir.join(format!("{PREFIX}{generation}"))
}

pub(super) fn this_process() -> String {
    format!("process {} on {}", std::process::id(), host())
}

fn host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

const PREFIX: &str = ".lock-";
/// Overwrites the start of the counter.
const RELEASED: &str = "released";
const UNKNOWN: &str = "another process";
/// Neither follows a link nor waits for a FIFO.
const FLAGS: i32 = NO_LINK | OFlags::NONBLOCK.bits().cast_signed();
const RENEWAL_PERIOD: Duration = Duration::from_secs(1);
/// Longer than a busy network file system stalls, and short enough for a restart.
const LEASE: Duration = Duration::from_secs(15);
/// A lock file that looks older than this is not being renewed.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(600);
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// An attempt fails only if another contender's has succeeded.
const MAX_ATTEMPTS: usize = 100;
/// The longest record that is read.
const MAX_BYTES: u64 = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dir_stays_locked_until_the_guard_drops() {
        let temp = tempfile::tempdir().unwrap();
        let take = || DirLock::take(temp.path()).unwrap();
        let me = format!("process {} on {}", std::process::id(), host());
        let first = take().unwrap();
        assert_eq!(take().unwrap_err().owner, me);
        // As a process on another host sees it.
        first.file.unlock().unwrap();
        first.file.write_all_at(b"?", 22 + me.len() as u64).unwrap();
        assert_eq!(take().unwrap_err().owner, me);
        drop(first);
        let _second = take().unwrap();
        assert_eq!(list_names(temp.path()).unwrap(), [".lock-2"]);
        assert!(DirLock::take(&temp.path().join("missing")).is_err());
    }

    #[test]
    fn a_deleted_lock_is_restored_unless_its_dir_may_be_removed() {
        let dirs = [0; 2].map(|_| tempfile::tempdir().unwrap());
        let [removable, kept] =
            dirs.each_ref().map(|it| DirLock::take(it.path()).unwrap().unwrap());
        removable.allow_removal();
        fs::remove_file(removable.path()).unwrap();
        fs::remove_file(kept.path()).unwrap();
        let started = Instant::now();
        while !kept.path().exists() {
            assert!(started.elapsed() < LEASE, "the lock was not restored");
            thread::sleep(POLL_PERIOD);
        }
        thread::sleep(POLL_PERIOD);
        assert!(!removable.path().exists());
    }

    #[test]
    fn after_a_crash_on_another_host_exactly_one_contender_takes_over() {
        let temp = tempfile::tempdir().unwrap();
        let lease = Duration::from_millis(300);
        fs::write(lock_path(temp.path(), 7), "41\nprocess 1 on other\nanother-boot 1\n").unwrap();
        let started = Instant::now();
        let take = || DirLock::take_with_lease(temp.path(), lease);
        let taken = thread::scope(|scope| {
            [0; 8].map(|_| scope.spawn(take)).map(|thread| thread.join().unwrap().unwrap())
        });
        assert_eq!(taken.iter().flatten().count(), 1);
        assert!(started.elapsed() >= lease);
    }
}
