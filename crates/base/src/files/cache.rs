//! How every cache is filled: of the processes that need an entry, on any hosts, one writes and
//! publishes it under a [`DirLock`] while the others wait.
//!
//! Nothing is written if the entry is there, so a complete cache may be read-only.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, thread};

use super::lock::this_process;
use super::{DirLock, Error, create_dir, read_regular, refresh, replace};

/// Waits until the cache's `entry` is complete, and returns `None`, or until this process holds the
/// lock in `lock_dir` and must fill it. The holder writes a draft, and publishes it by renaming.
/// `notify` is called once with the name of another process that has to be waited for.
pub fn lock_unless_done(
    entry: &Path,
    lock_dir: &Path,
    is_complete: impl Fn() -> bool,
    notify: impl FnOnce(&str),
) -> Result<Option<DirLock>, Error> {
    let is_done = || {
        is_complete() || {
            refresh(entry);
            is_complete()
        }
    };
    let mut notify = Some(notify);
    while !is_done() {
        create_dir(lock_dir, 0o777)?;
        let holder = match DirLock::take(lock_dir)? {
            Ok(lock) => return Ok((!is_done()).then_some(lock)),
            Err(holder) => holder,
        };
        // If it is another thread, the user sees its progress already.
        if let Some(notify) = notify.take_if(|_| holder.owner != this_process()) {
            notify(&holder.owner);
        }
        thread::sleep(POLL_PERIOD);
    }
    Ok(None)
}

/// Makes `bytes` the contents of the small cache entry `path`, unless they are already.
pub fn store_in_cache(path: &Path, lock_dir: &Path, bytes: &[u8]) -> Result<(), Error> {
    let is_stored = || read_regular(path, bytes.len() as u64).is_ok_and(|found| found == bytes);
    if let Some(_lock) = lock_unless_done(path, lock_dir, is_stored, |_| ())? {
        path.parent().map_or(Ok(()), |dir| create_dir(dir, 0o777))?;
        replace(path, bytes)?;
    }
    Ok(())
}

/// The user's cache for this program, if the environment names a place. It may not exist yet.
pub fn user_cache_dir() -> Option<PathBuf> {
    let variable = |name| env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
    let caches = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")))?;
    Some(caches.join("neuroshard"))
}

const POLL_PERIOD: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn one_of_many_contenders_fills_an_entry() {
        let temp = tempfile::tempdir().unwrap();
        let entry = temp.path().join("entry");
        let lock_dir = temp.path().join("locks/entry");
        let fills = AtomicUsize::new(0);
        let need = || {
            let lock = lock_unless_done(&entry, &lock_dir, || entry.exists(), |_| ()).unwrap();
            if lock.is_some() {
                fills.fetch_add(1, Ordering::Relaxed);
                thread::sleep(POLL_PERIOD);
                replace(&entry, b"done").unwrap();
            }
            assert!(entry.exists());
        };
        thread::scope(|scope| _ = [0; 6].map(|_| scope.spawn(need)));
        assert_eq!(fills.into_inner(), 1);
    }

    #[test]
    fn only_a_missing_or_different_entry_needs_write_access() {
        let temp = tempfile::tempdir().unwrap();
        let entry = temp.path().join("dir/entry");
        store_in_cache(&entry, &temp.path().join("lock"), b"one").unwrap();
        let unwritable = entry.join("lock");
        store_in_cache(&entry, &unwritable, b"one").unwrap();
        assert!(store_in_cache(&entry, &unwritable, b"on").is_err());
    }
}
