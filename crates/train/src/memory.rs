//! Measures memory use during training.

use std::fs;
use std::time::{Duration, Instant};

use neuroshard_kernels::ops::Kernels;

/// Samples periodically, since a query takes longer than a small step.
#[derive(Debug)]
pub(crate) struct MemoryGauge {
    /// The device memory that was free when the run started.
    free_before: Option<u64>,
    last: Option<(Instant, Option<u64>)>,
}

impl MemoryGauge {
    /// Call this before the model is allocated.
    pub fn new(kernels: &dyn Kernels) -> Self {
        Self { free_before: kernels.memory().map(|memory| memory.free_bytes), last: None }
    }

    /// Bytes in use, at most [`PERIOD`] old: the device memory taken since the run started, or else
    /// the resident bytes of this process, including touched dataset pages. `None` if unknown.
    pub fn bytes(&mut self, kernels: &dyn Kernels) -> Option<u64> {
        match self.last {
            Some((then, bytes)) if then.elapsed() < PERIOD => return bytes,
            _ => {}
        }
        let of_device = self.free_before.zip(kernels.memory());
        let of_device = of_device.map(|(before, now)| before.saturating_sub(now.free_bytes));
        // A device that reports no change (the emulator) lives in this process.
        let bytes = of_device.filter(|bytes| *bytes > 0).or_else(resident_bytes);
        self.last = Some((Instant::now(), bytes));
        bytes
    }
}

/// The resident bytes of this process, if the system reports them.
pub fn resident_bytes() -> Option<u64> {
    status_bytes("VmRSS:")
}

/// Their maximum so far.
pub fn peak_resident_bytes() -> Option<u64> {
    status_bytes("VmHWM:")
}

fn status_bytes(field: &str) -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

const PERIOD: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_memory_is_plausible() {
        assert!(resident_bytes().is_none_or(|bytes| bytes > 1 << 20));
    }
}
