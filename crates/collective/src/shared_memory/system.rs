//! The system calls of shared memory: memfd and futex. Without them no region can be created, so
//! the ranks of a host use their link, as they do between hosts.

use std::fs::File;
use std::io;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

#[cfg(target_os = "linux")]
use rustix::fs::{MemfdFlags, memfd_create};
#[cfg(target_os = "linux")]
use rustix::thread::futex;

/// An empty file in memory, without a name.
pub(super) fn create_anonymous_file() -> io::Result<File> {
    #[cfg(target_os = "linux")]
    return Ok(memfd_create("neuroshard", MemfdFlags::CLOEXEC)?.into());
    #[cfg(not(target_os = "linux"))]
    Err(io::Error::new(io::ErrorKind::Unsupported, "shared memory needs Linux"))
}

/// Sleeps while `word` is `value`, for at most `timeout`. It may return early for any reason.
#[cfg(target_os = "linux")]
pub(super) fn sleep_while(word: &AtomicU32, value: u32, timeout: Duration) {
    let _ = futex::wait(word, futex::Flags::empty(), value, timeout.try_into().ok().as_ref());
}

/// Wakes all that sleep on `word`, in any process.
#[cfg(target_os = "linux")]
pub(super) fn wake_all(word: &AtomicU32) {
    // Waking fails only if the address is invalid.
    let _ = futex::wake(word, futex::Flags::empty(), u32::MAX >> 1);
}

#[cfg(not(target_os = "linux"))]
pub(super) fn sleep_while(_: &AtomicU32, _: u32, _: Duration) {
    std::thread::yield_now();
}

#[cfg(not(target_os = "linux"))]
pub(super) fn wake_all(_: &AtomicU32) {}
