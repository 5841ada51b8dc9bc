//! The load on the node's downlink. On a slow or busy link, ranges are slow through no fault of
//! their holders, and requesting them twice would only halve the throughput.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::p2p::lock;

/// An exponential moving average of the rate of all downloads, and its recent peak.
#[derive(Debug)]
pub(super) struct DownloadRate {
    at: Instant,
    /// In bytes per second.
    rate: f64,
    peak: f64,
    /// The size of all ranges that are being received.
    requested_bytes: u64,
}

/// Counts a range as being received until this is dropped.
pub(super) struct RangeInFlight<'a> {
    meter: &'a Mutex<DownloadRate>,
    bytes: u64,
}

impl DownloadRate {
    pub(super) fn new(now: Instant) -> Self {
        Self { at: now, rate: 0.0, peak: 0.0, requested_bytes: 0 }
    }

    /// Records bytes that have arrived.
    pub(super) fn add(&mut self, bytes: usize, now: Instant) {
        let elapsed = now.saturating_duration_since(self.at);
        let decay = |lifetime| (-elapsed.div_duration_f64(lifetime)).exp();
        self.rate = self.rate * decay(RATE_LIFETIME) + bytes as f64 / RATE_LIFETIME.as_secs_f64();
        self.peak = self.rate.max(self.peak * decay(PEAK_LIFETIME));
        self.at = self.at.max(now);
    }

    /// How long a range may take before its holder is to blame: three times as long as all
    /// requested ranges need at the peak rate.
    pub(super) fn patience(&self) -> Duration {
        let seconds = self.requested_bytes as f64 / self.peak.max(SLOWEST_RATE);
        Duration::from_secs_f64(3.0 * seconds).max(MIN_PATIENCE)
    }
}

impl<'a> RangeInFlight<'a> {
    pub(super) fn new(meter: &'a Mutex<DownloadRate>, bytes: u64) -> Self {
        lock(meter).requested_bytes += bytes;
        Self { meter, bytes }
    }
}

impl Drop for RangeInFlight<'_> {
    fn drop(&mut self) {
        lock(self.meter).requested_bytes -= self.bytes;
    }
}

/// Long enough to smooth the burst that follows a retransmission.
const RATE_LIFETIME: Duration = Duration::from_secs(2);
const PEAK_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// 2 Mbit/s, which is assumed until more is measured.
const SLOWEST_RATE: f64 = 250_000.0;
const MIN_PATIENCE: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_follows_the_load_and_the_peak_rate() {
        let mut now = Instant::now();
        let meter = Mutex::new(DownloadRate::new(now));
        let range = RangeInFlight::new(&meter, 10_000_000);
        let patience_at = |bytes_per_second: usize| {
            for _ in 0..2000 {
                now += Duration::from_millis(10);
                lock(&meter).add(bytes_per_second / 100, now);
            }
            lock(&meter).patience().as_secs_f64().round() as u64
        };
        // A trickle does not make the node more patient.
        assert_eq!([100, 1_000_000, 10_000_000, 100].map(patience_at), [120, 30, 3, 3]);
        drop(range);
        assert_eq!(lock(&meter).patience(), MIN_PATIENCE);
    }
}
