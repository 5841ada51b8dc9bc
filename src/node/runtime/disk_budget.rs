//! Keeps the downloads of bundles, taken together, from filling the disk.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The disk space that is free but not available to a new download, in bytes.
#[derive(Default)]
pub(super) struct DiskBudget {
    /// The full size of all running downloads.
    reserved: AtomicU64,
    /// A tenth of the most free space seen, for rounds and hash trees. It never shrinks, or each of
    /// several downloads could take nine tenths of what the last one left.
    margin: AtomicU64,
}

/// Space for one download, released on drop.
pub(super) struct Reservation<'a>(&'a DiskBudget, u64);

impl DiskBudget {
    /// Reserves `bytes` of a disk that has `free` bytes. The error is the number available.
    pub fn reserve(&self, bytes: u64, free: u64) -> Result<Reservation<'_>, u64> {
        let margin = self.margin.fetch_max(free / 10, Relaxed).max(free / 10);
        let available = |reserved| free.saturating_sub(margin).saturating_sub(reserved);
        let add = |reserved| (bytes <= available(reserved)).then(|| reserved + bytes);
        self.reserved.fetch_update(Relaxed, Relaxed, add).map_err(available)?;
        Ok(Reservation(self, bytes))
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.reserved.fetch_sub(self.1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_and_successive_downloads_share_one_budget() {
        let budget = DiskBudget::default();
        let first = budget.reserve(800, 1000).unwrap();
        assert_eq!(budget.reserve(800, 1000).err(), Some(100));
        drop(first);
        assert_eq!(budget.reserve(180, 200).err(), Some(100));
        assert!(budget.reserve(100, 200).is_ok());
        assert!(budget.reserve(0, 0).is_ok(), "a bundle that is here needs no space");
    }
}
