//! Tells whether the node's downlink is in use. On a busy link ranges are slow through no fault of
//! their holders, and requesting them twice would only halve the throughput.

use std::time::Duration;

use tokio::time::Instant;

/// An exponential moving average of the rate of all downloads, and its recent peak.
#[derive(Debug)]
pub(super) struct DownloadRate {
    at: Instant,
    /// In bytes per second.
    rate: f64,
    peak: f64,
}

impl DownloadRate {
    pub(super) fn new(now: Instant) -> Self {
        Self { at: now, rate: 0.0, peak: 0.0 }
    }

    /// Records bytes that have arrived.
    pub(super) fn add(&mut self, bytes: usize, now: Instant) {
        let elapsed = now.saturating_duration_since(self.at);
        let decay = |lifetime| (-elapsed.div_duration_f64(lifetime)).exp();
        self.rate = self.rate * decay(RATE_LIFETIME) + bytes as f64 / RATE_LIFETIME.as_secs_f64();
        self.peak = self.rate.max(self.peak * decay(PEAK_LIFETIME));
        self.at = self.at.max(now);
    }

    /// Whether downloads run at more than a third of their peak rate.
    pub(super) fn is_busy(&mut self, now: Instant) -> bool {
        self.add(0, now);
        self.rate > MIN_BUSY_RATE.max(self.peak / 3.0)
    }
}

const RATE_LIFETIME: Duration = Duration::from_millis(500);
const PEAK_LIFETIME: Duration = Duration::from_secs(600);
/// 0.25 Mbit/s, so that a trickle never looks like a full link.
const MIN_BUSY_RATE: f64 = 31_250.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_busy_near_its_peak_but_not_with_a_trickle() {
        let mut now = Instant::now();
        let mut meter = DownloadRate::new(now);
        let mut is_busy_at = |bytes_per_second: usize| {
            for _ in 0..200 {
                now += Duration::from_millis(10);
                meter.add(bytes_per_second / 100, now);
            }
            meter.is_busy(now)
        };
        let rates = [10_000, 250_000, 125_000, 50_000, 10_000_000, 250_000];
        assert_eq!(rates.map(&mut is_busy_at), [false, true, true, false, true, false]);
    }
}
