//! The blob store and the inventory: recovery after a restart, and garbage collection.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::time::Duration;

use neuroshard_base::files;
use neuroshard_diloco::aggregate::{DriftSampler, UpdateSample};
use neuroshard_diloco::codec;
use neuroshard_diloco::genesis::UpdateFormat;
use neuroshard_diloco::history::verify_blob;
use neuroshard_protocol::BlobRef;
use neuroshard_protocol::participant::{StoredUpdate, UpdateKey};

use super::{Done, Node};
use crate::node::Error;
use crate::p2p::BlobStore;

/// The state of the garbage collector.
#[derive(Debug, Default)]
pub(super) struct BlobCollector {
    /// Whether the inventory has been rebuilt from disk. Until then nothing is garbage.
    is_recovered: bool,
    /// What nothing referred to at the last collection.
    unreferenced: BTreeSet<BlobRef>,
    collected_at: Duration,
}

impl Node {
    /// Rebuilds the inventory from disk, once. Updates of the open round are left out: their
    /// download ends at once, and validates them again.
    pub(super) fn recover_inventory(&mut self) -> Result<(), Error> {
        if replace(&mut self.collector.is_recovered, true) {
            return Ok(());
        }
        let ledger = self.replica.ledger();
        let blobs = self.network.blobs();
        let is_here = |blob: &BlobRef| blobs.size_bytes(blob.hash) == Some(blob.size_bytes);
        let closed = ledger.rounds().iter().filter_map(|(_, record)| record.closed.as_ref());
        let counted = closed.flat_map(|closed| closed.updates.iter().map(UpdateKey::from_accepted));
        let stored = counted.filter(|key| is_here(&key.blob));
        self.inventory.updates.extend(stored.map(|key| (key, StoredUpdate::Valid)));
        let index = files::read(&self.dir.join(SNAPSHOT_INDEX))?.unwrap_or_default();
        // A lost index costs a download.
        let mut snapshots: BTreeMap<_, _> = serde_json::from_slice(&index).unwrap_or_default();
        snapshots.retain(|_, blob| is_here(blob));
        self.inventory.snapshots = snapshots;
        Ok(())
    }

    /// Records which blobs are snapshots. The ledger knows only the agreed ones.
    pub(super) fn save_snapshot_index(&self) -> Result<(), Error> {
        let index = serde_json::to_vec(&self.inventory.snapshots).unwrap_or_default();
        Ok(files::replace(&self.dir.join(SNAPSHOT_INDEX), &index)?)
    }

    /// Deletes the blobs and partial downloads to which nothing has referred for a whole interval.
    /// The delay covers blobs that a background task has added but not reported yet.
    pub(super) fn collect_garbage(&mut self) {
        let now = self.now();
        if !self.collector.is_recovered || now < self.collector.collected_at + COLLECT_INTERVAL {
            return;
        }
        let blobs = self.network.blobs().clone();
        let updates = self.inventory.updates.keys().map(|key| key.blob);
        let snapshots = self.inventory.snapshots.values().copied();
        let others = self.downloads.blobs().chain(self.bundles.blobs()).chain(self.served_proofs());
        let used: BTreeSet<_> = updates.chain(snapshots).chain(others).collect();
        let stored = blobs.list().into_iter().chain(blobs.list_partial());
        let stored = stored.map(|(hash, size_bytes)| BlobRef { hash, size_bytes });
        let (garbage, unreferenced): (BTreeSet<_>, _) = stored
            .filter(|blob| !used.contains(blob))
            .partition(|blob| self.collector.unreferenced.contains(blob));
        self.collector.unreferenced = unreferenced;
        self.collector.collected_at = now;
        self.tasks.spawn_blocking(move || {
            for BlobRef { hash, size_bytes } in garbage {
                // A receipt may name a needed blob with a false size.
                match blobs.size_bytes(hash) == Some(size_bytes) {
                    true => blobs.remove(hash)?,
                    false => blobs.remove_partial(hash, size_bytes)?,
                }
            }
            Ok(Done::Nothing)
        });
    }
}

/// Validates a stored update of a model of this `size`. `None` if it is missing or damaged.
pub(super) fn check_update(
    blobs: &BlobStore,
    format: &UpdateFormat,
    key: UpdateKey,
    size: usize,
    sampler: DriftSampler,
) -> Result<Option<Result<UpdateSample, codec::Error>>, Error> {
    let path = blobs.path(key.blob.hash).unwrap_or_default();
    match verify_blob(&path, key.blob) {
        Err(error) if error.lost_file().is_some() => return Ok(None),
        verified => verified?,
    }
    let checked =
        files::open(&path)?.map(|file| format.check(key.round, size, key.author, file, sampler));
    // A failure of this disk says nothing about the update.
    Ok(checked.filter(|checked| !matches!(checked, Err(codec::Error::Io { .. }))))
}

const SNAPSHOT_INDEX: &str = "snapshots.json";
const COLLECT_INTERVAL: Duration = Duration::from_secs(3);
