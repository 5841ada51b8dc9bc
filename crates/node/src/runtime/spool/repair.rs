//! Finds the files that a purge of scratch space has deleted, and rebuilds or fetches them.
//!
//! The blob store and the history have the same updates and snapshots, so each restores the other.
//! What both have lost is downloaded again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_protocol::BlobRef;

use super::writer::SpoolWriter;
use crate::p2p::BlobStore;
use crate::runtime::tasks::Done;
use crate::runtime::{BLOBS, database};
use crate::{Error, KEY_FILE};

/// What a search has found missing.
pub(crate) struct PurgedFiles {
    pub blobs: Vec<BlobRef>,
    pub bundles: Vec<BlobRef>,
    pub lacks_database: bool,
}

/// Remembers the files in a node's directory that nobody else could give back. Not the directory
/// itself: if it was moved, a second copy of the key must not appear.
pub(crate) fn keep_files(dir: &Path) {
    for path in [dir.join(KEY_FILE), RunDir::new(dir).genesis(), dir.join(BLOBS)] {
        files::keep(&path);
    }
}

/// Looks for the files of the blob store, the `history`, the `bundles` and the database, and
/// restores what it can.
pub(super) fn search(
    dir: &Path,
    mut writer: SpoolWriter,
    blobs: &BlobStore,
    history: &[PathBuf],
    bundles: Vec<(BlobRef, PathBuf)>,
) -> Result<Done, Error> {
    files::restore_kept(dir);
    let mut listings = Listings::default();
    let blobs = repair_blobs(blobs, &mut listings);
    if history.iter().any(|path| listings.lacks(path)) {
        writer.forget();
    }
    let lacks_database = !files::exists(&database(dir));
    let bundles = bundles.into_iter().filter(|(_, path)| listings.lacks(path));
    let bundles = bundles.map(|(id, _)| id).collect();
    if let Some(path) = listings.first_missing {
        let path = path.display();
        tracing::warn!("{path} was deleted; rebuilding or fetching all that is missing");
    }
    writer.restore_orders()?;
    Ok(Done::Purged(Box::new(writer), PurgedFiles { blobs, bundles, lacks_database }))
}

/// Computes missing hash trees again. Returns the blobs whose data is missing or damaged.
fn repair_blobs(blobs: &BlobStore, listings: &mut Listings) -> Vec<BlobRef> {
    // Pinned before the directory is listed, so that garbage collection is not taken for a purge.
    let pins = Vec::from_iter(blobs.list().into_iter().filter_map(|(hash, _)| blobs.pin(hash)));
    let mut lost = Vec::new();
    for pin in &pins {
        let blob = BlobRef { hash: pin.hash(), size_bytes: pin.size_bytes() };
        let [data, tree] = blobs.complete_paths(blob.hash);
        let is_damaged = || blobs.rebuild_tree(blob.hash).is_ok_and(|is_intact| !is_intact);
        if listings.lacks(&data) || listings.lacks(&tree) && is_damaged() {
            lost.push(blob);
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

pub(super) const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
