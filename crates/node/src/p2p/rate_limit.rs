//! Limits the bandwidth of one direction.

use std::num::NonZeroU64;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::p2p::lock;

/// A token bucket, represented by the time at which it is full again.
#[derive(Debug)]
pub(super) struct RateLimit {
    bytes_per_second: Option<NonZeroU64>,
    full_at: Mutex<Instant>,
}

impl RateLimit {
    /// A full bucket. `None` means no limit.
    pub(super) fn new(bytes_per_second: Option<NonZeroU64>) -> Self {
        Self { bytes_per_second, full_at: Mutex::new(Instant::now()) }
    }

    /// Waits until `bytes` may pass. Callers are served in FIFO order.
    pub(super) async fn wait(&self, bytes: usize) {
        let Some(rate) = self.bytes_per_second else { return };
        let full_at = {
            let mut full_at = lock(&self.full_at);
            let cost = Duration::from_secs_f64(bytes as f64 / rate.get() as f64);
            *full_at = (*full_at).max(Instant::now()) + cost;
            *full_at
        };
        // The burst size, as a duration.
        sleep_until(full_at.checked_sub(BURST).unwrap_or(full_at)).await;
    }

    /// How many senders can share the limit, if each needs `bytes` in a second.
    pub(super) fn senders(&self, bytes: u64) -> usize {
        self.bytes_per_second.map_or(usize::MAX, |rate| (rate.get() / bytes).max(1) as usize)
    }
}

const BURST: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn uploads_respect_the_rate_limit() {
        let limit = RateLimit::new(NonZeroU64::new(1_000_000));
        let started = Instant::now();
        for _ in 0..20 {
            limit.wait(10_000).await;
        }
        let elapsed = started.elapsed();
        assert!(elapsed >= Duration::from_millis(140), "{elapsed:?}");
        assert_eq!((limit.senders(300_000), limit.senders(u64::MAX)), (3, 1));
        RateLimit::new(None).wait(usize::MAX).await;
    }
}
