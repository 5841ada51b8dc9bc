//! The temporary files of this process, which it removes before a signal ends it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};
use std::{fs, io, mem, thread};

use super::locked;

/// While this value lives, [`remove_temporaries`] removes a file or directory. Dropping it removes
/// nothing.
#[derive(Debug)]
pub struct Temporary(PathBuf);

impl Temporary {
    /// Marks `path`, which must belong to this process. It need not exist yet.
    pub fn new(path: &Path) -> Self {
        locked(&PATHS).insert(path.to_owned());
        Self(path.to_owned())
    }

    /// Hold the result while you both create and mark a path, so that no removal comes between.
    #[must_use]
    pub fn creating() -> impl Sized {
        CREATING.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        locked(&PATHS).remove(&self.0);
    }
}

/// Removes every [`Temporary`]. The caller must then end the process, because other threads block
/// for ever where they would make, drop or publish one.
pub fn remove_temporaries() {
    // A creation that takes longer waits for the lock of another process, and has made nothing.
    let started = Instant::now();
    while CREATING.try_write().map(mem::forget).is_err() && started.elapsed() < CREATION_TIME {
        thread::sleep(Duration::from_millis(1));
    }
    let paths = locked(&PATHS);
    for path in paths.iter() {
        let remove = || fs::remove_dir_all(path).or_else(|_| fs::remove_file(path));
        // Another thread may still be adding files.
        _ = (0..MAX_ATTEMPTS).any(|_| remove().is_err_and(|e| e.kind() == io::ErrorKind::NotFound));
    }
    mem::forget(paths);
}

/// Runs `publish` so that no temporary is removed before it or during it.
pub(super) fn without_removal<T>(publish: impl FnOnce() -> T) -> T {
    let _paths = locked(&PATHS);
    publish()
}

static PATHS: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
static CREATING: RwLock<()> = RwLock::new(());
const CREATION_TIME: Duration = Duration::from_secs(3);
const MAX_ATTEMPTS: usize = 10;
