//! Finds the file without which a member cannot go on, and which nobody serves.

use neuroshard_protocol::participant::{Inventory, Orders};
use neuroshard_protocol::{BlobRef, Ledger};

use super::Storage;
use crate::LostFile;

impl Storage {
    /// An update, a snapshot or a dataset's file that this member needs for the open round.
    pub fn lost_file(
        &self,
        ledger: &Ledger,
        orders: &Orders,
        inventory: &Inventory,
    ) -> Option<LostFile> {
        let is_lost = |blob: &BlobRef| self.blobs.is_unserved(blob.hash);
        let first = orders.training.as_ref().map(|order| order.snapshot);
        // Older files are only for audits, which others can take over.
        let is_needed = |round: u64| first.is_none_or(|first| round >= first);
        let mut updates = orders.fetch_updates.iter().filter(|key| {
            let counted = ledger.rounds().counted(&key.author, key.round);
            counted.is_some_and(|(round, _)| is_needed(round)) && is_lost(&key.blob)
        });
        let mut snapshots =
            orders.fetch_snapshots.iter().filter(|(n, blob)| is_needed(**n) && is_lost(blob));
        let update = updates.next().map(|key| self.history.update_path(key.blob.hash));
        let snapshot = snapshots.next().map(|(round, _)| self.history.snapshot_path(*round));
        // JSON cannot hold a path that is not UTF-8.
        let shown =
            |path| std::path::absolute(&path).unwrap_or(path).to_string_lossy().into_owned().into();
        let Some(path) = update.or(snapshot) else {
            let path = self.bundles.lost_file(ledger)?;
            return Some(LostFile { path: shown(path), rollback: None });
        };
        let mut points = ledger.restore_points().iter();
        let point = points.rfind(|(n, it)| inventory.snapshots.get(n) == Some(&it.snapshot.blob));
        Some(LostFile { path: shown(path), rollback: Some(point.map_or(0, |(round, _)| *round)) })
    }
}
