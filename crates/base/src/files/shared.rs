//! Sees what another host has written to a network file system.
//!
//! An NFS client remembers that a name was missing, by default for 30 to 60 seconds. It forgets
//! that early if it opens the name's directory, because it then asks the server what has changed.

use std::fs::File;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use super::exists;

/// Makes this host forget that `path`, or a directory above it, was missing.
pub fn refresh(path: &Path) {
    let Ok(path) = std::path::absolute(path) else { return };
    let dirs = Vec::from_iter(path.ancestors().skip(1));
    for dir in dirs.into_iter().rev() {
        // Unlike its name alone, this cannot open a FIFO. A failure shows when `path` is used.
        _ = File::open(dir.join("."));
    }
}

/// Whether this host sees `path`, which another host has created. If it does not, this waits for as
/// long as a network file system may remember that the name was missing.
pub fn becomes_visible(path: &Path) -> bool {
    let started = Instant::now();
    while !exists(path) {
        refresh(path);
        if exists(path) {
            break;
        }
        if is_on_local_disk(path) || started.elapsed() > STALE_NAME_TIME {
            return false;
        }
        thread::sleep(POLL_PERIOD);
    }
    true
}

/// Whether the missing `path` would be on a file system that no other host can change.
pub fn is_on_local_disk(path: &Path) -> bool {
    let Ok(path) = std::path::absolute(path) else { return false };
    let nearest = path.ancestors().find_map(|dir| rustix::fs::statfs(dir).ok());
    nearest.is_some_and(|disk| LOCAL_FILE_SYSTEMS.contains(&i128::from(disk.f_type)))
}

/// Whether `dir` is in `/proc`, or in another mount of it.
pub fn is_procfs(dir: &Path) -> bool {
    rustix::fs::statfs(dir).is_ok_and(|disk| i128::from(disk.f_type) == PROCFS)
}

const PROCFS: i128 = 0x9fa0;
/// Linux's numbers for ext4, XFS, Btrfs, ZFS, tmpfs and overlayfs.
const LOCAL_FILE_SYSTEMS: [i128; 6] =
    [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0x0102_1994, 0x794c_7630];
/// A little more than the default of NFS's mount option `acdirmax`.
const STALE_NAME_TIME: Duration = Duration::from_secs(65);
const POLL_PERIOD: Duration = Duration::from_millis(500);

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_a_file_system_that_may_be_shared_is_waited_for() {
        let temp = tempfile::tempdir_in("/dev/shm").unwrap();
        let started = Instant::now();
        assert!(!becomes_visible(&temp.path().join("missing/file")));
        assert!(started.elapsed() < STALE_NAME_TIME);

        // procfs stands for any other file system.
        let mount = temp.path().join("mount");
        symlink("/proc", &mount).unwrap();
        fs::create_dir_all(temp.path().join("server/late")).unwrap();
        symlink("server", temp.path().join("next")).unwrap();
        thread::scope(|scope| {
            let waiting = scope.spawn(|| becomes_visible(&mount.join("late")));
            thread::sleep(POLL_PERIOD / 2);
            fs::rename(temp.path().join("next"), &mount).unwrap();
            assert!(waiting.join().unwrap());
        });
    }
}
