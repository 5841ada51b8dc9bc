//! The one limit on how long a job waits out an outage, and a countdown that ignores suspensions.

use std::cell::Cell;
use std::time::{Duration, Instant};
use std::{env, io};

/// The environment variable with the [`outage_limit`] in seconds. It is not a key of the config
/// file, because ranks wait for each other and for their files before they have read one.
pub const OUTAGE_VARIABLE: &str = "NEUROSHARD_TIMEOUT_S";

/// The longest outage of a file server or a link that a job survives.
pub fn outage_limit() -> Duration {
    checked_outage_limit().unwrap_or(DEFAULT_LIMIT)
}

/// [`outage_limit`], or an error if its variable is not a number.
pub fn checked_outage_limit() -> io::Result<Duration> {
    let Ok(text) = env::var(OUTAGE_VARIABLE) else { return Ok(DEFAULT_LIMIT) };
    let seconds: u32 = text.parse().map_err(|_| {
        io::Error::other(format!("{OUTAGE_VARIABLE} is {text:?}; set it to whole seconds"))
    })?;
    Ok(Duration::from_secs(seconds.into()))
}

/// The time that is left of a wait. It stands still while this thread does not run.
///
/// The system's clocks keep running while a job is suspended, so after SIGCONT every deadline would
/// have passed before the other processes could answer. A countdown must instead be read at least
/// every [`Self::MAX_SLEEP`], and takes a longer gap for a suspension.
#[derive(Debug)]
pub struct Countdown {
    left: Cell<Duration>,
    read_at: Cell<Instant>,
}

impl Countdown {
    /// The longest that a caller may block between two calls of [`Self::left`].
    pub const MAX_SLEEP: Duration = Duration::from_secs(2);

    /// Starts counting down from `timeout`.
    pub fn new(timeout: Duration) -> Self {
        Self { left: Cell::new(timeout), read_at: Cell::new(Instant::now()) }
    }

    /// Zero once the time is up.
    pub fn left(&self) -> Duration {
        let now = Instant::now();
        let gap = now - self.read_at.replace(now);
        self.left.set(self.left.get().saturating_sub(gap.min(MAX_GAP)));
        self.left.get()
    }

    /// Ends the countdown, for a caller that has blocked for all the time that was left.
    pub fn expire(&self) {
        self.left.set(Duration::ZERO);
    }
}

/// Well above the 90 s grace period of an NFS failover.
const DEFAULT_LIMIT: Duration = Duration::from_secs(300);
/// [`Countdown::MAX_SLEEP`], and some time for the scheduler.
const MAX_GAP: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspension_does_not_count() {
        let countdown = Countdown::new(2 * MAX_GAP);
        let suspend = || countdown.read_at.set(Instant::now() - 10 * MAX_GAP);
        suspend();
        assert_eq!(countdown.left(), MAX_GAP);
        suspend();
        assert_eq!(countdown.left(), Duration::ZERO);
    }
}
