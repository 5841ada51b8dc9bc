//! CPU affinity masks. Only Linux has them: elsewhere a process may use every core, and stays
//! unbound.

use std::io;

#[cfg(target_os = "linux")]
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};

use super::topology::Cpus;

/// Whether [`bind_process`] works on this system.
pub(super) const CAN_BIND: bool = cfg!(target_os = "linux");
/// The size of a mask, as in Linux's `cpu_set_t`.
pub(super) const MAX_CPUS: usize = 1024;

/// The processors on which this thread may run; empty if unknown (more than [`MAX_CPUS`]).
#[cfg(target_os = "linux")]
pub(super) fn allowed_cpus() -> Cpus {
    let set = sched_getaffinity(None);
    set.map(|set| (0..MAX_CPUS).filter(|cpu| set.is_set(*cpu)).collect()).unwrap_or_default()
}

#[cfg(not(target_os = "linux"))]
pub(super) fn allowed_cpus() -> Cpus {
    (0..std::thread::available_parallelism().map_or(0, usize::from).min(MAX_CPUS)).collect()
}

/// Binds every thread of this process. Threads that start later inherit it.
#[cfg(target_os = "linux")]
pub(super) fn bind_process(cpus: &[usize]) -> io::Result<()> {
    let mut set = CpuSet::new();
    for cpu in cpus {
        set.set(*cpu);
    }
    sched_setaffinity(None, &set)?;
    for task in std::fs::read_dir("/proc/self/task")?.flatten() {
        let number = task.file_name().to_str().and_then(|name| name.parse().ok());
        if let Some(thread) = number.and_then(Pid::from_raw) {
            // The thread may have exited.
            let _ = sched_setaffinity(Some(thread), &set);
        }
    }
    Ok(())
}

#[cfg(not(target_os = "linux"))]
pub(super) fn bind_process(_: &[usize]) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
