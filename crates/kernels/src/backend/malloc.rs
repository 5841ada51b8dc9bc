//! The allocator under limits on memory and on address space (`ulimit -v`).

#![allow(unsafe_code, reason = "calls glibc, and installs a signal handler")]

use std::os::fd::BorrowedFd;

use signal_hook::consts::SIGABRT;
use signal_hook::low_level;

/// Limits glibc to one arena per GiB of `limit_bytes`. It would reserve 64 MiB for each thread, and
/// so exhaust the limit with memory that is never used.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub fn limit_arenas(limit_bytes: u64) {
    use std::ffi::c_int;
    const M_ARENA_MAX: c_int = -8;
    // SAFETY: this is its signature in malloc.h. It takes no pointers, and locks the allocator.
    unsafe extern "C" {
        safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
    }
    mallopt(M_ARENA_MAX, (limit_bytes >> 30).clamp(1, 1024) as c_int);
}

/// Other allocators reserve little.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub fn limit_arenas(_limit_bytes: u64) {}

/// Returns the heap's free pages to the system. glibc keeps those between live allocations.
pub fn release_free_pages() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: this is its signature in malloc.h. It takes no pointers, and locks the allocator.
        unsafe extern "C" {
            safe fn malloc_trim(padding: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
}

/// Prints `message` and exits with `code` when the process aborts, as a failed allocation makes it.
pub fn exit_on_abort(message: &'static str, code: i32) {
    let report = move || {
        // SAFETY: the runtime keeps stderr open.
        _ = rustix::io::write(unsafe { BorrowedFd::borrow_raw(2) }, message.as_bytes());
        low_level::exit(code);
    };
    // SAFETY: `write` and `_exit` are async-signal-safe.
    _ = unsafe { low_level::register(SIGABRT, report) };
}
