//! Resource limits: how many threads this process may start, and remedies for the other limits.
//! Login nodes often have hundreds of cores, but allow a user only a few hundred threads in all.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{env, fs, thread};

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit, getuid};

/// What to do if a thread cannot be started.
pub const THREAD_REMEDY: &str = "this user has reached a limit on threads or on their memory \
    (`ulimit -u`, `ulimit -v`, or the cgroup's pids.max); stop other processes, lower \
    device.threads, or use a compute node";

/// The default size of a thread pool: one thread per core, or as RAYON_NUM_THREADS says, within the
/// limits.
pub fn default_threads() -> usize {
    fit_threads(wanted_threads(), 1)
}

/// [`default_threads`] without the limits.
pub fn wanted_threads() -> usize {
    let chosen = env::var("RAYON_NUM_THREADS").ok().and_then(|text| text.parse().ok());
    let cores = || thread::available_parallelism().map_or(1, usize::from);
    chosen.filter(|threads| *threads > 0).unwrap_or_else(cores)
}

/// Shrinks a pool of `threads` so that each of `ranks` can have several, and other threads besides.
pub fn fit_threads(threads: usize, ranks: usize) -> usize {
    let share = |spare: usize| (spare / ranks.max(1)).saturating_sub(RESERVED) / POOLS;
    threads.min(spare_threads().map_or(usize::MAX, share)).max(1)
}

/// How many more threads can be started now. `None` if there is no limit that matters.
pub fn spare_threads() -> Option<usize> {
    // Root is exempt from this limit.
    let of_user = getrlimit(Resource::Nproc).current.filter(|_| !getuid().is_root());
    let of_user = of_user.filter(|limit| *limit < AMPLE);
    let of_user = of_user.map(|limit| limit.saturating_sub(threads_of_user()));
    let of_memory = getrlimit(Resource::As).current.map(|bytes| bytes / THREAD_BYTES);
    let spare = [of_user, of_memory, spare_in_cgroups()].into_iter().flatten().min()?;
    usize::try_from(spare).ok()
}

/// The threads of all processes of this user.
fn threads_of_user() -> u64 {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = processes.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let tasks = processes.filter_map(|process| fs::metadata(process.path().join("task")).ok());
    // Each thread is a subdirectory, and so a link.
    let own = tasks.filter(|tasks| tasks.uid() == getuid().as_raw());
    own.map(|tasks| tasks.nlink().saturating_sub(2)).sum()
}

/// What `pids.max` (systemd's TasksMax) leaves, in this process's cgroup and its ancestors.
fn spare_in_cgroups() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let dirs = groups.lines().filter_map(|line| match line.split_once(':')?.1.split_once(':')? {
        (controller @ ("" | "pids"), path) => Some(format!("/sys/fs/cgroup/{controller}{path}")),
        _ => None,
    });
    let spare = |dir: &Path| {
        let read = |name| fs::read_to_string(dir.join(name)).ok()?.trim().parse::<u64>().ok();
        Some(read("pids.max")?.saturating_sub(read("pids.current")?))
    };
    dirs.filter_map(|dir| Path::new(&dir).ancestors().filter_map(spare).min()).min()
}

/// The remedy for an error of the operating system.
pub fn remedy(errno: Errno) -> Option<&'static str> {
    REMEDIES.iter().find(|(known, _)| *known == errno).map(|(_, remedy)| *remedy)
}

const REMEDIES: [(Errno, &str); 9] = [
    (Errno::STALE, "the file server has restarted or lost the file; check the mount"),
    (Errno::IO, "the disk or its server is failing; check `dmesg`"),
    (Errno::AGAIN, THREAD_REMEDY),
    (Errno::MFILE, "the limit on open files is too low; raise `ulimit -Hn` to 1024 or more"),
    (Errno::FBIG, "a file has reached the size limit; raise `ulimit -f`"),
    (Errno::NOMEM, "memory or address space is exhausted; check `ulimit -v` and `free -h`"),
    (Errno::NOSPC, "the disk is full; make room (`df -h`, `df -i`) or choose another directory"),
    (Errno::DQUOT, "a quota on bytes or files is used up; check `quota -s` or `lfs quota`"),
    (
        Errno::ACCESS,
        "this user lacks a permission; `namei -l PATH` shows the owner of each part of a path",
    ),
];
/// The kernels, hashing, and a share for this user's other processes.
const POOLS: usize = 3;
/// For checkpoints, communication and signals.
const RESERVED: usize = 16;
/// Above this limit, counting the user's threads is not worth its time.
const AMPLE: u64 = 16_384;
/// The address space allowed per thread: its stack of 2 MiB, buffers, and room for the model.
const THREAD_BYTES: u64 = 8 << 20;
