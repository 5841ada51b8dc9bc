//! Adapts the process to its resource limits.

use std::sync::Arc;
use std::{panic, process};

use neuroshard_base::limits::{THREAD_REMEDY, default_threads, wanted_threads};
use neuroshard_kernels::backend::malloc;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use signal_hook::consts::SIGXFSZ;

use super::FAILED;
use super::output::print_to_stderr;

/// Call this before starting threads. Every step is optional, so failures are ignored.
pub fn adapt() {
    // A write past `ulimit -f` then fails like any other, instead of killing the process.
    _ = signal_hook::flag::register(SIGXFSZ, Arc::default());
    let files = getrlimit(Resource::Nofile);
    let wanted = files.maximum.map_or(OPEN_FILES, |maximum| maximum.min(OPEN_FILES));
    if files.current.is_some_and(|current| current < wanted) {
        _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..files });
    }
    if let Some(bytes) = getrlimit(Resource::As).current {
        malloc::limit_arenas(bytes);
        malloc::exit_on_abort(ABORTED, FAILED.into());
    }
    let threads = default_threads();
    if threads < wanted_threads() {
        _ = rayon::ThreadPoolBuilder::new().num_threads(threads).build_global();
    }
    report_failed_spawns();
}

/// The standard library, rayon and tokio panic if they cannot start a thread. This is not a bug, so
/// it ends the process like any other error.
fn report_failed_spawns() {
    let before = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let message = info.payload_as_str().unwrap_or_default();
        if SPAWN_PANICS.iter().any(|start| message.starts_with(start)) {
            print_to_stderr(format_args!("error: cannot start a thread\n  {THREAD_REMEDY}\n"));
            process::exit(FAILED.into());
        }
        before(info);
    }));
}

const ABORTED: &str = "error: aborted, probably because `ulimit -v` limits this process's memory; \
    raise the limit, or use a compute node\n";
const SPAWN_PANICS: [&str; 5] = [
    "failed to spawn thread",
    "failed to allocate an alternative stack",
    "failed to set up alternative stack guard page",
    "OS can't spawn worker thread",
    "The global thread pool has not been initialized",
];
/// Enough for the sockets of a thousand ranks.
const OPEN_FILES: u64 = 8192;
