//! Who may use a node's directory: one node, and the trainers of its owner or of a trusted group.
//!
//! In a [group-shared](files::is_group_shared) directory, the group can write the spool and read
//! everything but secrets. The umask does this for all files, so it is set here, for the process.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use neuroshard_base::files::{self, DirLock};
use neuroshard_base::limits;
use neuroshard_diloco::spool::Spool;
use rustix::fs::{Access, Mode, access};
use rustix::process::umask;

use super::{Error, SPOOL};

/// Keeps a umask of 002 from letting the group create invitations or modify the chain.
pub fn deny_writes_by_others() {
    change_umask(|mask| mask | Mode::WGRP | Mode::WOTH);
}

/// Creates a node's directory if it is missing. Returns whether it is group-shared.
pub fn create(dir: &Path) -> Result<bool, Error> {
    let is_new = !files::is_occupied(dir)?;
    files::create_dir(dir, 0o755)?;
    let is_shared = files::is_group_shared(dir);
    if is_shared {
        change_umask(|mask| mask - Mode::RGRP - Mode::XGRP);
    }
    // Later, it may have been closed to a group that cannot read the member's text.
    if is_shared && is_new {
        files::grant(dir, 0o050)?;
    }
    Ok(is_shared)
}

/// Locks and prepares the directory of a node that is about to start, before anything is written.
pub fn claim(dir: &Path) -> Result<DirLock, Error> {
    // With fewer, the async runtime would start, but wait forever for its blocking tasks.
    if let Some(spare) = limits::spare_threads().filter(|spare| *spare < MIN_THREADS) {
        return Err(Error::TooFewThreads { needed: MIN_THREADS, spare });
    }
    let is_shared = create(dir)?;
    let lock = DirLock::take_within(dir, LOCK_TIMEOUT, |_| ())?
        .map_err(|held| Error::Locked { path: dir.to_owned(), owner: held.owner.to_string() })?;
    if is_shared {
        Spool::open(&dir.join(SPOOL))?.share_with_group()?;
        for own in [STATE, AUDITOR].map(|name| dir.join(name)) {
            files::create_dir(&own, 0o700).and_then(|()| files::grant(&own, 0o070))?;
        }
    }
    Ok(lock)
}

/// Lets the node and later trainers use this trainer's files, if the directory is group-shared.
pub fn share_trainer_files(dir: &Path) {
    if files::is_group_shared(dir) {
        change_umask(|mask| mask - Mode::RWXG);
    }
}

/// Checks that this user can train for the node in `dir`, if there is one.
pub fn check_trainer_access(dir: &Path) -> Result<(), Error> {
    let denied = access(dir.join(SPOOL), Access::WRITE_OK | Access::EXEC_OK)
        .is_err_and(|errno| errno.kind() == ErrorKind::PermissionDenied);
    match dir.metadata() {
        Ok(found) if denied => Err(Error::NotShared { path: dir.to_owned(), user: found.uid() }),
        _ => Ok(()),
    }
}

fn change_umask(change: impl FnOnce(Mode) -> Mode) {
    // The umask can only be read by setting it. Without the lock, another member in this process
    // could read the temporary value, and make it permanent.
    static UMASK: Mutex<()> = Mutex::new(());
    let _guard = UMASK.lock();
    umask(change(umask(Mode::RWXG | Mode::RWXO)));
}

/// The trainer's subdirectory of the node's directory.
pub const STATE: &str = "trainer";
/// Where the ranks of an auditor job meet, apart from those of the trainer.
pub const AUDITOR: &str = "auditor";
/// A command that reads the database of a stopped node holds the lock briefly.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// The runtime's workers and some blocking tasks, the outer step, the lock and the dashboard.
const MIN_THREADS: usize = 12;
