//! Waits out transient file errors: a server's failover, an I/O error, a full disk.
//!
//! The unit of a retry is an operation that opens its own files and writes all their bytes, never
//! a system call: a stale handle stays stale, and a failed `fsync` may have dropped the data.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::io::Errno;

use super::{kept, locked};
use crate::diagnostic::Diagnostic;
use crate::timeout::checked_outage_limit;

struct RetryPolicy {
    timeout: Duration,
    is_stopping: Box<dyn Fn() -> bool + Send + Sync>,
}

/// Makes [`retry`] wait in this process, up to the [outage limit](crate::timeout), and only
/// briefly once `is_stopping`. Without it, as in short commands, errors are returned at once. Only
/// the first call has an effect. Fails if the limit is not a number.
pub fn enable_retries(is_stopping: impl Fn() -> bool + Send + Sync + 'static) -> io::Result<()> {
    let timeout = checked_outage_limit()?;
    _ = POLICY.set(RetryPolicy { timeout, is_stopping: Box::new(is_stopping) });
    Ok(())
}

/// Whether this process has called [`enable_retries`].
pub fn are_retries_enabled() -> bool {
    POLICY.get().is_some()
}

/// Repeats `operation` on `path` while it fails with a transient error, with one warning for each
/// outage. Restores purged directories above `path` that are [kept](super::keep). Of nested calls
/// on a thread, only the outermost repeats.
pub fn retry<T, E: Error + 'static>(
    path: &Path,
    mut operation: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    if IS_IN_ATTEMPT.get() {
        return operation();
    }
    let mut failures = Failures::default();
    loop {
        match without_retries(&mut operation) {
            Err(error) if failures.prepare_retry(path, &error) => {}
            outcome => return outcome,
        }
    }
}

/// Runs an `operation` on `path` that is worth neither a wait nor a failure. Warns once until it
/// succeeds again.
pub fn optional<T, E: Error + 'static>(
    path: &Path,
    operation: impl FnOnce() -> Result<T, E>,
) -> Option<T> {
    let outcome = without_retries(operation);
    note_optional(path, outcome.as_ref().err().map(|error| error as &dyn Error));
    outcome.ok()
}

/// Runs `operation` so that every [`retry`] on this thread makes one attempt.
pub fn without_retries<T>(operation: impl FnOnce() -> T) -> T {
    /// Also restores the flag after a panic.
    struct Previous(bool);
    impl Drop for Previous {
        fn drop(&mut self) {
            IS_IN_ATTEMPT.set(self.0);
        }
    }
    let _previous = Previous(IS_IN_ATTEMPT.replace(true));
    operation()
}

/// Whether the file operation that caused `error` may succeed later without a change to the job.
pub fn is_transient(error: &(dyn Error + 'static)) -> bool {
    has_errno(error, &TRANSIENT)
}

/// The growing pauses between the attempts at one operation.
#[derive(Debug, Default)]
pub struct FileBackoff {
    /// The time in attempts, and the pauses as they were planned: a suspension lengthens a pause.
    waited: Duration,
    attempt_started: Option<Instant>,
}

impl FileBackoff {
    /// Sleeps until the next attempt. Returns `false` if it is time to give up.
    pub fn wait(&mut self) -> bool {
        let Some(timeout) = timeout() else { return false };
        self.waited += self.attempt_started.take().map_or(Duration::ZERO, |time| time.elapsed());
        if self.waited >= timeout {
            *locked(&LAST_TIMEOUT) = Some(Instant::now());
            return false;
        }
        let pause = (self.waited / 4).clamp(MIN_PAUSE, MAX_PAUSE);
        thread::sleep(pause);
        self.waited += pause;
        self.attempt_started = Some(Instant::now());
        true
    }
}

/// The failed attempts of one [`retry`].
#[derive(Default)]
struct Failures {
    transient: u32,
    not_found: u32,
    backoff: FileBackoff,
}

impl Failures {
    /// Returns whether another attempt should follow `error`, once it is time for it.
    fn prepare_retry(&mut self, path: &Path, error: &(dyn Error + 'static)) -> bool {
        if has_errno(error, &[Errno::NOENT]) {
            self.not_found += 1;
            return self.not_found <= MAX_PURGES && kept::restore_above(path);
        }
        if !is_transient(error) {
            return false;
        }
        self.transient += 1;
        // A handle also goes stale when another host replaces the file, which is routine.
        if self.transient == 1 && has_errno(error, &[Errno::STALE]) {
            return true;
        }
        let Some(timeout) = timeout() else { return false };
        if !is_recent(locked(&LAST_FAILURE).replace(Instant::now())) {
            let seconds = timeout.as_secs();
            tracing::warn!("{}; retrying for up to {seconds} s", describe(path, error));
        }
        self.backoff.wait()
    }
}

/// How long an operation may be retried now.
fn timeout() -> Option<Duration> {
    // The cleanup after a timeout must not wait all over again.
    let policy = POLICY.get().filter(|_| !is_recent(*locked(&LAST_TIMEOUT)))?;
    let limit = if (policy.is_stopping)() { STOP_TIMEOUT } else { Duration::MAX };
    Some(policy.timeout.min(limit)).filter(|timeout| !timeout.is_zero())
}

fn is_recent(time: Option<Instant>) -> bool {
    time.is_some_and(|time| time.elapsed() < 2 * MAX_PAUSE)
}

fn note_optional(path: &Path, error: Option<&(dyn Error + 'static)>) {
    match error {
        Some(error) if locked(&FAILING).insert(path.to_owned()) => {
            tracing::warn!("{}; continuing without it for now", describe(path, error));
        }
        Some(_) => {}
        None => _ = locked(&FAILING).remove(path),
    }
}

fn has_errno(error: &(dyn Error + 'static), errnos: &[Errno]) -> bool {
    Diagnostic::from_error(error).errno().is_some_and(|errno| errnos.contains(&errno))
}

fn describe(path: &Path, error: &(dyn Error + 'static)) -> String {
    let diagnostic = Diagnostic::from_error(error);
    // Every other error names its file.
    let is_bare = error.is::<io::Error>();
    if is_bare { diagnostic.at(path.display()) } else { diagnostic }.summary_with_os_remedy()
}

thread_local! {
    static IS_IN_ATTEMPT: Cell<bool> = const { Cell::new(false) };
}
static POLICY: OnceLock<RetryPolicy> = OnceLock::new();
static LAST_FAILURE: Mutex<Option<Instant>> = Mutex::new(None);
static LAST_TIMEOUT: Mutex<Option<Instant>> = Mutex::new(None);
/// The optional files whose last operation has failed.
static FAILING: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

const TRANSIENT: [Errno; 10] = [
    Errno::STALE,
    Errno::IO,
    Errno::NOSPC,
    Errno::DQUOT,
    Errno::NFILE,
    // Soft NFS mounts, evicted Lustre clients, FUSE and SMB.
    Errno::TIMEDOUT,
    Errno::SHUTDOWN,
    Errno::NOTCONN,
    Errno::HOSTDOWN,
    Errno::HOSTUNREACH,
];
/// A brief outage must not cost the last checkpoint, and Slurm kills 30 s after its SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// A purge that is still running may also delete the draft of the next attempt.
const MAX_PURGES: u32 = 3;
