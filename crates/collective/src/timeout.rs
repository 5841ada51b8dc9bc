//! How long a rank waits for another: for the work that it may be doing, and then for an outage.

use std::time::Duration;

use neuroshard_base::timeout::{Countdown, OUTAGE_VARIABLE, outage_limit};

use super::Error;
use super::error::list;

/// The timeout for a rank that may need `work` before it responds.
pub fn timeout_after(work: Duration) -> Duration {
    work.max(MIN_WORK) + outage_allowance()
}

/// The timeout for a rank whose work has not been measured, such as its first step.
pub fn default_timeout() -> Duration {
    timeout_after(UNMEASURED_WORK)
}

/// The timeout for a rank that reads or writes its share of a checkpoint.
pub fn disk_timeout() -> Duration {
    timeout_after(DISK_WORK)
}

/// The part of a timeout that is meant for outages. TCP doubles its pause between retransmissions,
/// so a connection may stay silent for as long again after its link is back.
pub(super) fn outage_allowance() -> Duration {
    let outage = outage_limit();
    outage + outage.min(MAX_RETRANSMISSION_PAUSE)
}

/// One wait for other ranks.
pub(super) struct RankWait {
    timeout: Duration,
    countdown: Countdown,
    has_warned: bool,
}

impl RankWait {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, countdown: Countdown::new(timeout), has_warned: false }
    }

    /// How long the caller may sleep before it asks again. Warns once the `awaited` ranks are later
    /// than their work explains, and fails at the timeout.
    pub fn next_sleep(&mut self, awaited: impl Fn() -> Vec<usize>) -> Result<Duration, Error> {
        let left = self.countdown.left();
        let waited = self.timeout - left;
        if left.is_zero() {
            return Err(Error::Silent { ranks: awaited(), waited });
        }
        if !self.has_warned && waited >= MIN_WORK && left < outage_allowance() {
            self.has_warned = true;
            tracing::warn!(
                "rank {} has not answered for {} s; waiting up to {} s more ({OUTAGE_VARIABLE})",
                list(&awaited()),
                waited.as_secs(),
                left.as_secs()
            );
        }
        Ok(left.min(Countdown::MAX_SLEEP))
    }
}

/// On an overloaded machine, a rank may not get a core for seconds.
const MIN_WORK: Duration = Duration::from_secs(10);
/// The first step also pages in the memory.
const UNMEASURED_WORK: Duration = Duration::from_secs(300);
/// Longer than any disk takes for what one rank writes.
const DISK_WORK: Duration = Duration::from_secs(1800);
/// Linux's `TCP_RTO_MAX`.
const MAX_RETRANSMISSION_PAUSE: Duration = Duration::from_secs(120);
