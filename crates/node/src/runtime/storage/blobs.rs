//! The blob store and the inventory: recovery after a restart, and garbage collection.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_base::format::Format;
use neuroshard_diloco::aggregate::{DriftSampler, UpdateSample};
use neuroshard_diloco::codec;
use neuroshard_diloco::genesis::UpdateFormat;
use neuroshard_diloco::history::{History, verify_blob};
use neuroshard_protocol::participant::{Inventory, StoredUpdate, UpdateKey};
use neuroshard_protocol::{BlobRef, Ledger, SnapshotRef};
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::p2p::BlobStore;
use crate::runtime::tasks::{Done, Tasks};
use crate::status::read_or_set_aside;

/// The state of the garbage collector.
#[derive(Debug, Default)]
pub(super) struct BlobCollector {
    /// What nothing referred to at the last collection.
    unreferenced: BTreeSet<BlobRef>,
    collected_at: Duration,
}

/// The file with the [`BlobIndex`].
pub(super) struct IndexFile {
    path: PathBuf,
    member: PeerId,
    /// Whether the inventory has been rebuilt from disk.
    is_recovered: bool,
}

/// The blobs whose purpose the ledger may not show after a restart.
#[derive(Default, Serialize, Deserialize)]
struct BlobIndex {
    /// The ledger knows only the agreed ones.
    snapshots: BTreeMap<u64, BlobRef>,
    /// The ledger does not name steps.
    steps: BTreeMap<u64, BlobRef>,
    /// Their receipts may still be in the others' mempools, and nobody else has their bytes.
    own_updates: Vec<UpdateKey>,
}

impl BlobIndex {
    fn new(inventory: &Inventory, member: PeerId) -> Self {
        let valid = inventory.updates.iter().filter(|(_, it)| **it == StoredUpdate::Valid);
        let own_updates = valid.map(|(key, _)| *key).filter(|key| key.author == member).collect();
        Self { snapshots: inventory.snapshots.clone(), steps: inventory.steps.clone(), own_updates }
    }

    fn restore(mut self, inventory: &mut Inventory, is_here: impl Fn(&BlobRef) -> bool) {
        self.snapshots.retain(|_, blob| is_here(blob));
        inventory.snapshots = self.snapshots;
        self.steps.retain(|_, blob| is_here(blob));
        inventory.steps = self.steps;
        let stored = self.own_updates.into_iter().filter(|key| is_here(&key.blob));
        inventory.updates.extend(stored.map(|key| (key, StoredUpdate::Valid)));
    }
}

impl IndexFile {
    pub fn new(dir: &Path, member: PeerId) -> Self {
        Self { path: dir.join(BLOB_INDEX), member, is_recovered: false }
    }

    pub fn is_recovered(&self) -> bool {
        self.is_recovered
    }

    /// Rebuilds the inventory from disk, once. Others' updates of the open round are left out:
    /// their download ends at once, and validates them again.
    pub fn recover(
        &mut self,
        ledger: &Ledger,
        blobs: &BlobStore,
        history: &History,
        inventory: &mut Inventory,
    ) -> Result<(), Error> {
        if replace(&mut self.is_recovered, true) {
            return Ok(());
        }
        let is_here = |blob: &BlobRef| blobs.size_bytes(blob.hash) == Some(blob.size_bytes);
        let find = |blob: BlobRef, copy: PathBuf| -> Result<bool, Error> {
            // A file that was cut would otherwise be collected as garbage.
            if blobs.size_bytes(blob.hash).is_some_and(|bytes| bytes != blob.size_bytes) {
                blobs.rebuild_tree(blob.hash)?;
            }
            // Whoever shares the spool could link to the node's key there, so the hash comes first.
            Ok(is_here(&blob) || verify_blob(&copy, blob).is_ok() && blobs.add_link(&copy).is_ok())
        };
        let closed = ledger.rounds().iter().filter_map(|(_, record)| record.closed.as_ref());
        for key in closed.flat_map(|closed| closed.updates.iter().map(UpdateKey::from_accepted)) {
            if find(key.blob, history.update_path(key.blob.hash))? {
                inventory.updates.insert(key, StoredUpdate::Valid);
            }
        }
        let index: Option<BlobIndex> = read_or_set_aside(INDEX_FORMAT, &self.path)?;
        let index = index.unwrap_or_default();
        for (round, blob) in &index.snapshots {
            find(*blob, history.snapshot_path(*round))?;
        }
        index.restore(inventory, is_here);
        // The ledger names the agreed snapshots too, in case the index has lost them.
        let recent = ledger.rounds().iter().filter_map(|(n, record)| Some((n, record.snapshot?)));
        let points = ledger.restore_points().iter().map(|(n, point)| (*n, point.snapshot));
        for (round, SnapshotRef { blob, .. }) in recent.chain(points) {
            if !inventory.snapshots.contains_key(&round)
                && find(blob, history.snapshot_path(round))?
            {
                inventory.snapshots.insert(round, blob);
            }
        }
        self.save(inventory)
    }

    /// Saves the [`BlobIndex`]. Before the recovery that would erase it, and the node publishes
    /// nothing until then.
    pub fn save(&self, inventory: &Inventory) -> Result<(), Error> {
        if !self.is_recovered {
            return Ok(());
        }
        let index = BlobIndex::new(inventory, self.member);
        let index = INDEX_FORMAT.to_text(&index).map_err(Error::Unreadable)?;
        Ok(files::replace(&self.path, index.as_bytes())?)
    }
}

impl BlobCollector {
    pub fn is_due(&self, now: Duration) -> bool {
        now >= self.collected_at + COLLECT_INTERVAL
    }

    /// Deletes the blobs and partial downloads that have not been `used` for a whole interval.
    /// The delay only saves a download if an order returns; correctness rests on pins.
    pub fn collect(
        &mut self,
        now: Duration,
        used: &BTreeSet<BlobRef>,
        blobs: Arc<BlobStore>,
        tasks: &mut Tasks,
    ) {
        let stored = blobs.list().into_iter().chain(blobs.list_partial());
        let stored = stored.map(|(hash, size_bytes)| BlobRef { hash, size_bytes });
        let (garbage, unreferenced): (BTreeSet<_>, _) = stored
            .filter(|blob| !used.contains(blob))
            .partition(|blob| self.unreferenced.contains(blob));
        self.unreferenced = unreferenced;
        self.collected_at = now;
        // Here and not in the background, where a download could find a blob just before it goes.
        let retired = garbage.iter().filter(|blob| blobs.retire(blob.hash, blob.size_bytes));
        let retired: Vec<_> = retired.map(|blob| blob.hash).collect();
        tasks.spawn_blocking(move || {
            // What cannot be deleted now is found again after a restart.
            for hash in retired {
                let purged = blobs.purge(hash);
                files::optional(blobs.dir(), || purged);
            }
            for blob in garbage {
                let removed = blobs.remove_partial(blob.hash, blob.size_bytes);
                files::optional(blobs.dir(), || removed);
            }
            Ok(Done::Nothing)
        });
    }
}

/// Validates a stored update of a model of this `size`. `None` if it is missing or damaged.
pub(crate) fn check_update(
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
    files::retry(&path, || {
        let Some(file) = files::open(&path)? else { return Ok(None) };
        match format.check(key.round, size, key.author, file, sampler) {
            // A failure of this disk says nothing about the update.
            Err(error @ codec::Error::Io { .. }) if files::is_transient(&error) => {
                Err(files::Error::new("read", &path)(std::io::Error::other(error)).into())
            }
            Err(codec::Error::Io { .. }) => Ok(None),
            checked => Ok(Some(checked)),
        }
    })
}

const BLOB_INDEX: &str = "blobs.json";
const INDEX_FORMAT: Format = Format::json(1, &[]);
const COLLECT_INTERVAL: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::Hash;

    use super::*;

    /// An index that cannot be read is replaced, so a change would go unnoticed.
    #[test]
    fn the_index_keeps_its_encoding() {
        let blob = serde_json::json!({ "hash": Hash([1; 32]), "size_bytes": 2 });
        let update = serde_json::json!({ "round": 3, "author": PeerId([4; 32]), "blob": blob });
        let file = serde_json::json!({
            "snapshots": { "5": blob }, "steps": { "6": blob }, "own_updates": [update]
        });
        let index: BlobIndex = INDEX_FORMAT.parse(file.to_string().as_bytes()).unwrap();
        assert_eq!(serde_json::to_value(index).unwrap(), file);
    }

    #[test]
    fn all_valid_own_updates_of_a_round_survive_a_restart() {
        let key = |author, byte| {
            let blob = BlobRef { hash: Hash([byte; 32]), size_bytes: 1 };
            UpdateKey { round: 3, author: PeerId::from_index(author), blob }
        };
        let [replaced, current, lost, invalid] = [1, 2, 3, 4].map(|byte| key(0, byte));
        let valid = [replaced, current, lost, key(1, 5)].map(|key| (key, StoredUpdate::Valid));
        let mut before = Inventory { updates: valid.into(), ..Inventory::default() };
        before.updates.insert(invalid, StoredUpdate::Invalid);
        let saved = serde_json::to_vec(&BlobIndex::new(&before, current.author)).unwrap();

        let mut after = Inventory::default();
        let index: BlobIndex = serde_json::from_slice(&saved).unwrap();
        index.restore(&mut after, |blob| *blob != lost.blob);
        assert_eq!(Vec::from_iter(after.updates.into_keys()), [replaced, current]);
    }
}
