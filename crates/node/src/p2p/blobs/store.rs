//! The on-disk blob store.
//!
//! A blob's file is named by its hash in hex; `HASH.tree` has the inner nodes of its hash tree.
//! Both are written atomically (temporary name, sync, rename). `HASH.SIZE.part` and
//! `HASH.SIZE.part-tree` hold a fetch in progress, and survive a crash. Fetches are keyed by size
//! too, so one with a false size can neither block nor truncate the true one. A fetch from a guest
//! also has that guest in its key and its names. No other fetch asks that guest, so it must not
//! wait for a fetch of the same hash from somebody who stalls.
//!
//! Garbage collection has two phases. [`BlobStore::retire`] hides a blob at once, unless it is
//! [pinned](BlobPin). [`BlobStore::purge`] deletes its files later, unless it was added again.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bao_tree::io::outboard::PreOrderOutboard;
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files::{self, Error};
use tokio::sync::Notify;

use super::partial::PartialBlob;
use super::verified::{VerifiedFile, tree_of};
use crate::p2p::lock;

/// A directory of blobs, for one process. Its methods block, so async tasks must use
/// `spawn_blocking`.
#[derive(Debug)]
pub struct BlobStore {
    dir: PathBuf,
    /// The complete blobs. One without another pin than this may be retired.
    complete: Mutex<BTreeMap<Hash, BlobPin>>,
    /// Held while the files with a blob's name are created or deleted.
    names: Mutex<()>,
    drafts: AtomicU64,
    /// Blobs that are being fetched, with the number of their missing bytes.
    fetching: Mutex<BTreeMap<FetchKey, u64>>,
    /// Fetches that have files.
    partial: Mutex<BTreeSet<FetchKey>>,
    /// Notified when a fetch ends.
    fetched: Notify,
    /// The blobs that nobody has served for long, and when that was last tried.
    unserved: Mutex<BTreeMap<Hash, Instant>>,
}

/// Protects a stored blob from garbage collection. The task that adds a blob keeps this until the
/// node has recorded what the blob is for, however long that takes.
#[derive(Clone, Debug)]
pub struct BlobPin(Arc<(Hash, u64)>);

impl BlobPin {
    fn new(hash: Hash, size_bytes: u64) -> Self {
        Self(Arc::new((hash, size_bytes)))
    }

    pub fn hash(&self) -> Hash {
        self.0.0
    }

    pub fn size_bytes(&self) -> u64 {
        self.0.1
    }
}

/// A blob's hash, its claimed size, and its author if that is a guest.
pub(super) type FetchKey = (Hash, u64, Option<PeerId>);

impl BlobStore {
    /// Opens or creates the store.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        // Other users who can read the node's directory must not access the store.
        neuroshard_base::files::create_dir(dir, 0o700)?;
        let mut complete = BTreeMap::new();
        let mut partial = BTreeSet::new();
        let mut without_tree = Vec::new();
        for name in files::list_names(dir)? {
            let path = dir.join(&name);
            if name.starts_with(DRAFT_PREFIX) {
                files::remove_file(&path)?;
            } else if let Some(key) = partial_key(&name) {
                partial.insert(key);
            } else if let Ok(hash) = name.parse::<Hash>() {
                let size = files::metadata(&path).map_err(Error::new("read", &path))?.len();
                let tree = files::metadata(&tree_path(&path)).map(|tree| tree.len());
                if tree.is_ok_and(|bytes| bytes == tree_of(size).outboard_size()) {
                    complete.insert(hash, BlobPin::new(hash, size));
                } else {
                    without_tree.push(hash);
                }
            }
        }
        let store = Self {
            dir: dir.to_owned(),
            complete: Mutex::new(complete),
            names: Mutex::default(),
            drafts: AtomicU64::new(0),
            fetching: Mutex::default(),
            partial: Mutex::new(partial),
            fetched: Notify::new(),
            unserved: Mutex::default(),
        };
        for hash in without_tree {
            store.rebuild_tree(hash)?;
        }
        Ok(store)
    }

    /// Computes the hash tree of a blob again. Returns `false` if the blob itself is damaged,
    /// which is then set aside.
    pub fn rebuild_tree(&self, hash: Hash) -> Result<bool, Error> {
        let [data, tree] = self.complete_paths(hash);
        let hashed = files::retry(&data, || {
            Ok::<_, io::Error>(blake3::Hasher::new().update_reader(File::open(&data)?)?.finalize())
        });
        if hashed.map_err(Error::new("read", &data))? != hash.0 {
            return self.remove(hash).map(|()| false);
        }
        if files::exists(&tree) {
            files::set_aside(&tree)?;
        }
        self.add_link(&data).map(|_| true)
    }

    /// Notes when a fetch that has long been without success was last tried. `None` ends that.
    pub fn set_unserved(&self, hash: Hash, tried: Option<Instant>) {
        let mut unserved = lock(&self.unserved);
        unserved.retain(|other, tried| *other != hash && tried.elapsed() < UNSERVED_MEMORY);
        unserved.extend(tried.map(|tried| (hash, tried)));
    }

    /// Whether a blob is absent, and the last attempts to fetch it have found no holder.
    pub fn is_unserved(&self, hash: Hash) -> bool {
        let tried = lock(&self.unserved).get(&hash).copied();
        tried.is_some_and(|it| it.elapsed() < UNSERVED_MEMORY) && self.size_bytes(hash).is_none()
    }

    /// Counts a fetch toward the size of the store, unless that would then exceed `limit` bytes.
    pub(super) fn reserve(&self, key: FetchKey, limit: u64) -> bool {
        let stored: u64 = lock(&self.complete).values().map(BlobPin::size_bytes).sum();
        let mut partial = lock(&self.partial);
        let sizes = partial.iter().filter(|other| **other != key).chain([&key]).map(|it| it.1);
        let fits = sizes.fold(stored, u64::saturating_add) <= limit;
        if fits {
            partial.insert(key);
        }
        fits
    }

    /// Adds bytes.
    pub fn add_bytes(&self, bytes: &[u8]) -> Result<BlobPin, Error> {
        files::retry(&self.dir, || self.add_stream(bytes))
    }

    /// Adds all bytes of `source`, without holding them in memory.
    pub fn add_stream(&self, mut source: impl io::Read) -> Result<BlobPin, Error> {
        let draft = self.draft_path();
        let written = File::create(&draft).and_then(|mut file| io::copy(&mut source, &mut file));
        let written = written.map(drop).map_err(Error::new("write", &draft));
        written.and_then(|()| self.move_file(&draft)).inspect_err(|_| _ = fs::remove_file(&draft))
    }

    /// Adds a file that will never change, as a hard link or else as a copy.
    pub fn add_link(&self, path: &Path) -> Result<BlobPin, Error> {
        files::retry(&self.dir, || self.link_or_copy(path))
    }

    fn link_or_copy(&self, path: &Path) -> Result<BlobPin, Error> {
        let draft = self.draft_path();
        if fs::canonicalize(path).and_then(|path| fs::hard_link(path, &draft)).is_err() {
            return self.add_stream(File::open(path).map_err(Error::new("open", path))?);
        }
        let pin = self.move_file(&draft);
        // Renaming onto another link to the same file does nothing.
        _ = fs::remove_file(&draft);
        pin
    }

    /// Moves a file of the same file system into the store, without copying it.
    pub fn move_file(&self, path: &Path) -> Result<BlobPin, Error> {
        let tree = self.draft_path();
        self.move_with_tree(path, &tree).inspect_err(|_| _ = fs::remove_file(&tree))
    }

    /// The bytes of a blob, if present.
    pub fn read(&self, hash: Hash) -> Result<Option<Vec<u8>>, Error> {
        let Some(path) = self.path(hash) else { return Ok(None) };
        files::retry(&path, || fs::read(&path)).map(Some).map_err(Error::new("read", &path))
    }

    /// The file of a blob, if present, for streaming reads. It must not be modified.
    pub fn path(&self, hash: Hash) -> Option<PathBuf> {
        self.size_bytes(hash).map(|_| self.path_of(hash))
    }

    /// The size of a blob, if present.
    pub fn size_bytes(&self, hash: Hash) -> Option<u64> {
        lock(&self.complete).get(&hash).map(BlobPin::size_bytes)
    }

    /// Pins a blob, if present.
    pub fn pin(&self, hash: Hash) -> Option<BlobPin> {
        lock(&self.complete).get(&hash).cloned()
    }

    /// Removes a damaged blob, even if it is pinned, and keeps its bytes under another name.
    pub fn remove(&self, hash: Hash) -> Result<(), Error> {
        let _names = lock(&self.names);
        lock(&self.complete).remove(&hash);
        let [data, tree] = self.complete_paths(hash);
        if files::exists(&data) {
            files::set_aside(&data)?;
        }
        files::remove_file(&tree)
    }

    /// Makes a blob absent without touching the disk, unless it is pinned. Returns whether it did.
    /// The size must match, because a receipt may name a needed blob with a false one.
    pub fn retire(&self, hash: Hash, size_bytes: u64) -> bool {
        let mut complete = lock(&self.complete);
        let is_free = |it: &BlobPin| it.size_bytes() == size_bytes && Arc::strong_count(&it.0) == 1;
        complete.get(&hash).is_some_and(is_free) && complete.remove(&hash).is_some()
    }

    /// Deletes the files of a retired blob, unless it has been added again.
    pub fn purge(&self, hash: Hash) -> Result<(), Error> {
        let names = lock(&self.names);
        if self.size_bytes(hash).is_some() {
            return Ok(());
        }
        let path = self.path_of(hash);
        // Freeing a large file's blocks is slow. This defers it until the lock is released.
        let _data = File::open(&path);
        // The data first: without it the tree is never used.
        let removed = remove_files(&[path.clone(), tree_path(&path)]);
        drop(names);
        removed
    }

    /// Removes what cancelled fetches of a blob have left, unless they have resumed.
    pub fn remove_partial(self: &Arc<Self>, hash: Hash, size_bytes: u64) -> Result<(), Error> {
        let keys = Vec::from_iter(lock(&self.partial).range(any_fetch(hash)).copied());
        for key in keys.into_iter().filter(|key| key.1 == size_bytes) {
            let Some(_fetch) = self.try_begin_fetch(key) else { continue };
            lock(&self.partial).remove(&key);
            remove_files(&self.fetch_paths(key))?;
        }
        Ok(())
    }

    /// All complete blobs with their sizes.
    pub fn list(&self) -> Vec<(Hash, u64)> {
        lock(&self.complete).values().map(|pin| *pin.0).collect()
    }

    /// The hashes and sizes of incomplete blobs, whose fetch is running or was cancelled.
    pub fn list_partial(&self) -> Vec<(Hash, u64)> {
        lock(&self.partial).iter().map(|key| (key.0, key.1)).collect()
    }

    /// The total size of all complete blobs.
    pub fn total_bytes(&self) -> u64 {
        lock(&self.complete).values().map(BlobPin::size_bytes).sum()
    }

    /// Opens a complete blob, to serve ranges of it.
    pub(super) fn verified(&self, hash: Hash) -> io::Result<Option<VerifiedFile>> {
        let Some(size_bytes) = self.size_bytes(hash) else { return Ok(None) };
        let path = self.path_of(hash);
        let data = File::open(&path)?;
        let tree = File::open(tree_path(&path))?;
        Ok(Some(VerifiedFile { hash, size_bytes, data, tree }))
    }

    /// Waits until no other fetch with this key is running.
    pub(super) async fn begin_fetch(self: &Arc<Self>, key: FetchKey) -> FetchLock {
        loop {
            let fetched = self.fetched.notified();
            if let Some(fetch) = self.try_begin_fetch(key) {
                return fetch;
            }
            fetched.await;
        }
    }

    fn try_begin_fetch(self: &Arc<Self>, key: FetchKey) -> Option<FetchLock> {
        let mut fetching = lock(&self.fetching);
        let Entry::Vacant(entry) = fetching.entry(key) else { return None };
        entry.insert(0);
        Some(FetchLock { store: self.clone(), key })
    }

    /// Bytes that are missing of a blob that is being fetched.
    pub fn missing_bytes(&self, hash: Hash) -> Option<u64> {
        lock(&self.fetching).range(any_fetch(hash)).map(|(_, missing)| *missing).min()
    }

    pub(super) fn set_missing_bytes(&self, key: FetchKey, bytes: u64) {
        if let Some(missing) = lock(&self.fetching).get_mut(&key) {
            *missing = bytes;
        }
    }

    pub(super) fn open_partial(&self, key: FetchKey) -> Result<PartialBlob, Error> {
        lock(&self.partial).insert(key);
        let (hash, size_bytes, _) = key;
        let [data, tree] = self.fetch_paths(key);
        files::retry(&self.dir, || PartialBlob::open(hash, size_bytes, data.clone(), tree.clone()))
    }

    /// Renames a completed blob into place.
    pub(super) fn publish(&self, key: FetchKey, blob: &PartialBlob) -> Result<(), Error> {
        let VerifiedFile { hash, size_bytes, data, tree } = &blob.file;
        let published = self.publish_files(
            *hash,
            *size_bytes,
            (data, &blob.data_path),
            (tree, &blob.tree_path),
        );
        // After a failed sync, the page cache may show bytes that the disk does not have.
        published.inspect_err(|_| _ = remove_files(&self.fetch_paths(key)))?;
        lock(&self.partial).remove(&key);
        Ok(())
    }

    fn draft_path(&self) -> PathBuf {
        self.dir.join(format!("{DRAFT_PREFIX}{}", self.drafts.fetch_add(1, Ordering::Relaxed)))
    }

    fn move_with_tree(&self, data_path: &Path, tree_path: &Path) -> Result<BlobPin, Error> {
        let data = File::open(data_path).map_err(Error::new("open", data_path))?;
        let size_bytes = data.metadata().map_err(Error::new("read", data_path))?.len();
        let tree = File::create(tree_path).map_err(Error::new("create", tree_path))?;
        let nodes = PreOrderOutboard {
            root: blake3::Hash::from_bytes([0; 32]),
            tree: tree_of(size_bytes),
            data: tree.try_clone().map_err(Error::new("write", tree_path))?,
        };
        let root = bao_tree::io::sync::outboard(&data, nodes.tree, nodes)
            .map_err(Error::new("write", tree_path))?;
        let hash = Hash(*root.as_bytes());
        self.publish_files(hash, size_bytes, (&data, data_path), (&tree, tree_path))
    }

    fn publish_files(
        &self,
        hash: Hash,
        size_bytes: u64,
        data: (&File, &Path),
        tree: (&File, &Path),
    ) -> Result<BlobPin, Error> {
        // Flushing a large blob must not hold up the others.
        data.0.sync_all().map_err(Error::new("write", data.1))?;
        let _names = lock(&self.names);
        let path = self.path_of(hash);
        files::publish_file(tree.0, tree.1, &tree_path(&path))?;
        files::publish_file(data.0, data.1, &path)?;
        files::sync_dir(&self.dir)?;
        let mut complete = lock(&self.complete);
        // Existing pins stay valid, unless they are for a truncated file that this one replaces.
        let known = complete.remove(&hash).filter(|pin| pin.size_bytes() == size_bytes);
        let pin = known.unwrap_or_else(|| BlobPin::new(hash, size_bytes));
        complete.insert(hash, pin.clone());
        Ok(pin)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The data and tree files of a complete blob.
    pub fn complete_paths(&self, hash: Hash) -> [PathBuf; 2] {
        [self.path_of(hash), tree_path(&self.path_of(hash))]
    }

    /// Where a blob is, if it is present.
    pub fn path_of(&self, hash: Hash) -> PathBuf {
        self.dir.join(hash.to_string())
    }

    /// The data and tree files of an incomplete blob, unless its author is a guest.
    pub fn part_paths(&self, hash: Hash, size_bytes: u64) -> [PathBuf; 2] {
        self.fetch_paths((hash, size_bytes, None))
    }

    fn fetch_paths(&self, (hash, size_bytes, guest): FetchKey) -> [PathBuf; 2] {
        let guest = guest.map(|guest| format!(".{guest}")).unwrap_or_default();
        ["part", "part-tree"].map(|end| self.dir.join(format!("{hash}.{size_bytes}{guest}.{end}")))
    }
}

/// The right to write the partial files of a blob.
#[derive(Debug)]
pub(super) struct FetchLock {
    store: Arc<BlobStore>,
    key: FetchKey,
}

impl Drop for FetchLock {
    fn drop(&mut self) {
        lock(&self.store.fetching).remove(&self.key);
        self.store.fetched.notify_waiters();
    }
}

fn tree_path(data: &Path) -> PathBuf {
    data.with_extension("tree")
}

fn partial_key(name: &str) -> Option<FetchKey> {
    let mut parts = name.strip_suffix(".part")?.splitn(3, '.');
    let (hash, size_bytes) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    Some((hash, size_bytes, parts.next().map(str::parse).transpose().ok()?))
}

fn any_fetch(hash: Hash) -> RangeInclusive<FetchKey> {
    (hash, 0, None)..=(hash, u64::MAX, Some(PeerId([u8::MAX; 32])))
}

fn remove_files(paths: &[PathBuf]) -> Result<(), Error> {
    paths.iter().try_for_each(|path| files::remove_file(path))
}

/// Files with these names are removed when the store is opened.
const DRAFT_PREFIX: &str = "adding-";
/// Longer than the pause between two attempts. An attempt that takes this long gets bytes.
const UNSERVED_MEMORY: Duration = Duration::from_secs(45);

#[cfg(test)]
mod tests {
    use super::*;

    fn store() -> (tempfile::TempDir, Arc<BlobStore>) {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        (dir, Arc::new(store))
    }

    #[test]
    fn a_blob_is_collected_only_after_its_last_pin() {
        let (dir, store) = store();
        let first = store.add_bytes(b"update").unwrap();
        let hash = first.hash();
        drop(store.add_bytes(b"update").unwrap());
        assert!(!store.retire(hash, 6));
        let second = store.pin(hash);
        drop(first);
        assert!(!store.retire(hash, 6));
        drop(second);
        assert!(!store.retire(hash, 7), "a false size names another blob");
        assert!(store.retire(hash, 6));
        assert_eq!(store.path(hash), None, "a fetch must not find a blob that will be deleted");
        store.purge(hash).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_late_purge_spares_a_blob_that_was_added_again() {
        let (_dir, store) = store();
        let hash = store.add_bytes(b"update").unwrap().hash();
        assert!(store.retire(hash, 6));
        store.add_bytes(b"update").unwrap();
        store.purge(hash).unwrap();
        assert_eq!(store.read(hash).unwrap().unwrap(), b"update");
    }

    #[test]
    fn a_repaired_blob_has_its_true_size() {
        let (dir, store) = store();
        let hash = store.add_bytes(b"update").unwrap().hash();
        fs::write(store.path_of(hash), b"upd").unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        store.add_bytes(b"update").unwrap();
        assert_eq!(store.list(), [(hash, 6)]);
    }

    #[test]
    fn a_resumed_fetch_keeps_its_partial_files() {
        let (dir, store) = store();
        let hash = Hash([1; 32]);
        let key = (hash, 6, Some(PeerId::from_index(1)));
        store.open_partial(key).unwrap();
        let store = Arc::new(BlobStore::open(dir.path()).unwrap());
        let fetch = store.try_begin_fetch(key);
        let survives = || {
            store.remove_partial(hash, 6).unwrap();
            store.fetch_paths(key)[0].exists()
        };
        assert!(survives());
        drop(fetch);
        assert!(!survives());
    }
}
