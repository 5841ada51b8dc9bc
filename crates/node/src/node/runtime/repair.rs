//! Finds the files that a purge of scratch space has deleted, and rebuilds or fetches them.
//!
//! The blob store and the history have the same updates and snapshots, so each restores the other.
//! What both have lost is downloaded again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_diloco::history::verify_blob;
use neuroshard_protocol::BlobRef;

use super::spool_writer::SpoolWriter;
use super::{BLOBS, Done, Node, database};
use crate::node::{Error, KEY_FILE};
use crate::p2p::BlobStore;

/// What a search has found missing.
pub(super) struct PurgedFiles {
    blobs: Vec<BlobRef>,
    bundles: Vec<BlobRef>,
    lacks_database: bool,
}

impl Node {
    /// Remembers the files that nobody else could give back. Not the directory itself: if it was
    /// moved, a second copy of the key must not appear.
    pub(super) fn keep_files(&self) {
        let dir = &self.dir;
        for path in [dir.join(KEY_FILE), RunDir::new(dir).genesis(), dir.join(BLOBS)] {
            files::keep(&path);
        }
    }

    /// Starts a search if one is due. It holds the spool's writer, so nothing is pruned meanwhile.
    pub(super) fn repair_purged(&mut self) {
        let now = self.now();
        let is_due = |writer: &mut SpoolWriter| now >= writer.checked_at + SEARCH_INTERVAL;
        let Some(mut writer) = self.spool_writer.take_if(is_due) else { return };
        let history = writer.written_paths(self.replica.ledger());
        let bundles = self.bundle_paths();
        let blobs = self.network.blobs().clone();
        let dir = self.dir.clone();
        self.tasks.spawn_blocking(move || {
            files::restore_kept(&dir);
            let mut listings = Listings::default();
            let blobs = repair_blobs(&blobs, &mut listings);
            if history.iter().any(|path| listings.lacks(path)) {
                writer.forget();
            }
            let lacks_database = !files::exists(&database(&dir));
            let bundles = bundles.into_iter().filter(|(_, path)| listings.lacks(path));
            let bundles = bundles.map(|(id, _)| id).collect();
            if let Some(path) = listings.first_missing {
                let path = path.display();
                tracing::warn!("{path} was deleted; rebuilding or fetching all that is missing");
            }
            writer.restore_orders()?;
            Ok(Done::Purged(Box::new(writer), PurgedFiles { blobs, bundles, lacks_database }))
        });
    }

    pub(super) fn take_purged(
        &mut self,
        mut writer: SpoolWriter,
        purged: &PurgedFiles,
    ) -> Result<(), Error> {
        writer.checked_at = self.now();
        self.spool_writer = Some(writer);
        if purged.lacks_database {
            self.store.restore_file()?;
        }
        for blob in &purged.blobs {
            self.take_missing(*blob)?;
        }
        for id in &purged.bundles {
            self.bundles.forget(*id);
        }
        Ok(())
    }

    /// Restores or forgets a blob whose file was missing.
    pub(super) fn take_missing(&mut self, blob: BlobRef) -> Result<(), Error> {
        // Another task may have missed it too, and had it restored since.
        let is_back = self.network.blobs().path(blob.hash).is_some_and(|it| files::exists(&it));
        if is_back || self.relink(blob) { Ok(()) } else { self.take_lost(blob) }
    }

    /// Links a missing blob back from the history. Returns whether it did.
    fn relink(&self, blob: BlobRef) -> bool {
        let Some(path) = self.network.blobs().path(blob.hash) else { return false };
        let history = self.spool.history();
        let snapshot = self.inventory.snapshots.iter().find(|(_, other)| **other == blob);
        let source = match snapshot {
            Some((round, _)) => history.snapshot_path(*round),
            None => history.update_path(blob.hash),
        };
        // Whoever shares the spool could have put a link to the node's key there.
        let is_file = fs::symlink_metadata(&source)
            .is_ok_and(|it| it.is_file() && it.len() == blob.size_bytes);
        is_file && files::retry(&path, || fs::hard_link(&source, &path)).is_ok()
    }

    /// The files of each complete bundle, in the history and in the blob store.
    fn bundle_paths(&self) -> Vec<(BlobRef, PathBuf)> {
        let blobs = self.network.blobs();
        let mut paths = Vec::new();
        for (id, bundle) in self.bundles.ready() {
            let dir = self.spool.history().bundle_dir(id);
            paths.push((id, blobs.path_of(id.hash)));
            for file in bundle.files() {
                paths.extend([(id, dir.join(&file.name)), (id, blobs.path_of(file.blob.hash))]);
            }
        }
        paths
    }
}

/// Computes missing hash trees again. Returns the blobs whose data is missing.
fn repair_blobs(blobs: &BlobStore, listings: &mut Listings) -> Vec<BlobRef> {
    // Pinned before the directory is listed, so that garbage collection is not taken for a purge.
    let pins = Vec::from_iter(blobs.list().into_iter().filter_map(|(hash, _)| blobs.pin(hash)));
    let mut lost = Vec::new();
    for pin in &pins {
        let blob = BlobRef { hash: pin.hash(), size_bytes: pin.size_bytes() };
        let [data, tree] = blobs.complete_paths(blob.hash);
        if listings.lacks(&data) {
            lost.push(blob);
        } else if listings.lacks(&tree) && verify_blob(&data, blob).is_ok() {
            files::optional(blobs.dir(), || blobs.add_link(&data));
        }
    }
    lost
}

/// Reads each directory once, which costs a file server less than a `stat` of every file.
#[derive(Default)]
struct Listings {
    /// `None` for a directory that cannot be read now.
    names: BTreeMap<PathBuf, Option<BTreeSet<String>>>,
    first_missing: Option<PathBuf>,
}

impl Listings {
    fn lacks(&mut self, path: &Path) -> bool {
        let Some((dir, name)) = path.parent().zip(path.file_name()) else { return false };
        let list = || files::list_names(dir).ok().map(BTreeSet::from_iter);
        let names = self.names.entry(dir.to_owned()).or_insert_with(list);
        let is_unlisted = names.as_ref().is_some_and(|it| !it.contains(&*name.to_string_lossy()));
        // A listing may skip a file that is being replaced.
        let is_missing = is_unlisted && !files::exists(path);
        if is_missing {
            self.first_missing.get_or_insert_with(|| path.to_owned());
        }
        is_missing
    }
}

const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
