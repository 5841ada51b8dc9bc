//! The on-disk blob store.
//!
//! A blob's file is named by its hash in hex; `HASH.tree` has the inner nodes of its hash tree.
//! Both are written atomically (temporary name, sync, rename). `HASH.SIZE.part` and
//! `HASH.SIZE.part-tree` hold a fetch in progress, and survive a crash. Fetches are keyed by size
//! too, so one with a false size can neither block nor truncate the true one.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bao_tree::io::outboard::PreOrderOutboard;
use tokio::sync::Notify;

use super::partial::PartialBlob;
use super::verified::{VerifiedFile, tree_of};
use crate::crypto::Hash;
use crate::files::{self, Error};
use crate::p2p::lock;

/// A directory of blobs, for one process. Its methods block, so async tasks must use
/// `spawn_blocking`.
#[derive(Debug)]
pub struct BlobStore {
    dir: PathBuf,
    /// Sizes of the complete blobs.
    sizes: Mutex<BTreeMap<Hash, u64>>,
    drafts: AtomicU64,
    /// Blobs that are being fetched, with the number of their missing bytes.
    fetching: Mutex<BTreeMap<FetchKey, u64>>,
    /// Fetches that have files.
    partial: Mutex<BTreeSet<FetchKey>>,
    /// Notified when a fetch ends.
    fetched: Notify,
}

/// A blob's hash and its claimed size.
type FetchKey = (Hash, u64);

impl BlobStore {
    /// Opens or creates the store.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        // Others who may read the node's directory have no business here.
        crate::files::create_dir(dir, 0o700)?;
        let (mut sizes, mut partial) = (BTreeMap::new(), BTreeSet::new());
        for name in files::list_names(dir)? {
            let path = dir.join(&name);
            if name.starts_with(DRAFT_PREFIX) {
                fs::remove_file(&path).map_err(Error::new("remove", &path))?;
            } else if let Some(key) = partial_key(&name) {
                partial.insert(key);
            } else if let Ok(hash) = name.parse::<Hash>() {
                let size = fs::metadata(&path).map_err(Error::new("read", &path))?.len();
                let tree = fs::metadata(tree_path(&path)).map(|tree| tree.len());
                if tree.is_ok_and(|bytes| bytes == tree_of(size).outboard_size()) {
                    sizes.insert(hash, size);
                } else {
                    tracing::warn!(
                        "{} is ignored: its .tree is missing or corrupt",
                        path.display()
                    );
                }
            }
        }
        Ok(Self {
            dir: dir.to_owned(),
            sizes: Mutex::new(sizes),
            drafts: AtomicU64::new(0),
            fetching: Mutex::default(),
            partial: Mutex::new(partial),
            fetched: Notify::new(),
        })
    }

    /// Adds bytes. Returns their hash.
    pub fn add_bytes(&self, bytes: &[u8]) -> Result<Hash, Error> {
        self.add_stream(bytes)
    }

    /// Adds all bytes of `source`, without holding them in memory. Returns their hash.
    pub fn add_stream(&self, mut source: impl io::Read) -> Result<Hash, Error> {
        let draft = self.draft_path();
        let written = File::create(&draft).and_then(|mut file| io::copy(&mut source, &mut file));
        let written = written.map(drop).map_err(Error::new("write", &draft));
        written.and_then(|()| self.move_file(&draft)).inspect_err(|_| _ = fs::remove_file(&draft))
    }

    /// Adds a file that will never change, as a hard link or else as a copy. Returns its hash.
    pub fn add_link(&self, path: &Path) -> Result<Hash, Error> {
        let draft = self.draft_path();
        if fs::canonicalize(path).and_then(|path| fs::hard_link(path, &draft)).is_err() {
            return self.add_stream(File::open(path).map_err(Error::new("open", path))?);
        }
        let hash = self.move_file(&draft);
        // Renaming onto another link to the same file does nothing.
        _ = fs::remove_file(&draft);
        hash
    }

    /// Moves a file of the same file system into the store, without copying it. Returns its hash.
    pub fn move_file(&self, path: &Path) -> Result<Hash, Error> {
        let tree = self.draft_path();
        self.move_with_tree(path, &tree).inspect_err(|_| _ = fs::remove_file(&tree))
    }

    /// The bytes of a blob, if present.
    pub fn read(&self, hash: Hash) -> Result<Option<Vec<u8>>, Error> {
        let Some(path) = self.path(hash) else { return Ok(None) };
        fs::read(&path).map(Some).map_err(Error::new("read", &path))
    }

    /// The file of a blob, if present, for streaming reads. It must not be modified.
    pub fn path(&self, hash: Hash) -> Option<PathBuf> {
        self.size_bytes(hash).map(|_| self.path_of(hash))
    }

    /// The size of a blob, if present.
    pub fn size_bytes(&self, hash: Hash) -> Option<u64> {
        lock(&self.sizes).get(&hash).copied()
    }

    /// Removes a blob, and what cancelled fetches have left of it.
    pub fn remove(&self, hash: Hash) -> Result<(), Error> {
        lock(&self.sizes).remove(&hash);
        let path = self.path_of(hash);
        // The data first: without it the tree is never used.
        remove_files(&[path.clone(), tree_path(&path)])?;
        let partial: Vec<_> = lock(&self.partial).range(any_size(hash)).copied().collect();
        partial.into_iter().try_for_each(|(_, size_bytes)| self.remove_partial(hash, size_bytes))
    }

    /// Removes what a cancelled fetch has left, and nothing else.
    pub fn remove_partial(&self, hash: Hash, size_bytes: u64) -> Result<(), Error> {
        lock(&self.partial).remove(&(hash, size_bytes));
        remove_files(&self.part_paths(hash, size_bytes))
    }

    /// All complete blobs with their sizes.
    pub fn list(&self) -> Vec<(Hash, u64)> {
        lock(&self.sizes).iter().map(|(hash, size)| (*hash, *size)).collect()
    }

    /// The hashes and sizes of incomplete blobs, whose fetch is running or was cancelled.
    pub fn list_partial(&self) -> Vec<(Hash, u64)> {
        lock(&self.partial).iter().copied().collect()
    }

    /// The total size of all complete blobs.
    pub fn total_bytes(&self) -> u64 {
        lock(&self.sizes).values().sum()
    }

    /// Opens a complete blob, to serve ranges of it.
    pub(super) fn verified(&self, hash: Hash) -> io::Result<Option<VerifiedFile>> {
        let Some(size_bytes) = self.size_bytes(hash) else { return Ok(None) };
        let path = self.path_of(hash);
        let (data, tree) = (File::open(&path)?, File::open(tree_path(&path))?);
        Ok(Some(VerifiedFile { hash, size_bytes, data, tree }))
    }

    /// Waits until no other fetch of this blob is running.
    pub(super) async fn begin_fetch(self: &Arc<Self>, key: FetchKey) -> FetchLock {
        loop {
            let fetched = self.fetched.notified();
            if let Entry::Vacant(entry) = lock(&self.fetching).entry(key) {
                entry.insert(0);
                return FetchLock { store: self.clone(), key };
            }
            fetched.await;
        }
    }

    /// Bytes that are missing of a blob that is being fetched.
    pub fn missing_bytes(&self, hash: Hash) -> Option<u64> {
        lock(&self.fetching).range(any_size(hash)).map(|(_, missing)| *missing).min()
    }

    pub(super) fn set_missing_bytes(&self, key: FetchKey, bytes: u64) {
        if let Some(missing) = lock(&self.fetching).get_mut(&key) {
            *missing = bytes;
        }
    }

    pub(super) fn open_partial(&self, hash: Hash, size_bytes: u64) -> Result<PartialBlob, Error> {
        lock(&self.partial).insert((hash, size_bytes));
        let [data, tree] = self.part_paths(hash, size_bytes);
        PartialBlob::open(hash, size_bytes, data, tree)
    }

    /// Renames a completed blob into place.
    pub(super) fn publish(&self, blob: &PartialBlob) -> Result<(), Error> {
        let VerifiedFile { hash, size_bytes, data, tree } = &blob.file;
        self.publish_files(*hash, *size_bytes, (data, &blob.data_path), (tree, &blob.tree_path))?;
        lock(&self.partial).remove(&(*hash, *size_bytes));
        Ok(())
    }

    fn draft_path(&self) -> PathBuf {
        self.dir.join(format!("{DRAFT_PREFIX}{}", self.drafts.fetch_add(1, Ordering::Relaxed)))
    }

    fn move_with_tree(&self, data_path: &Path, tree_path: &Path) -> Result<Hash, Error> {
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
        self.publish_files(hash, size_bytes, (&data, data_path), (&tree, tree_path))?;
        Ok(hash)
    }

    fn publish_files(
        &self,
        hash: Hash,
        size_bytes: u64,
        data: (&File, &Path),
        tree: (&File, &Path),
    ) -> Result<(), Error> {
        let path = self.path_of(hash);
        files::publish_file(tree.0, tree.1, &tree_path(&path))?;
        files::publish_file(data.0, data.1, &path)?;
        files::sync_dir(&self.dir)?;
        lock(&self.sizes).insert(hash, size_bytes);
        Ok(())
    }

    /// Where a blob is, if it is present.
    pub fn path_of(&self, hash: Hash) -> PathBuf {
        self.dir.join(hash.to_string())
    }

    /// The data and tree files of an incomplete blob.
    pub fn part_paths(&self, hash: Hash, size_bytes: u64) -> [PathBuf; 2] {
        ["part", "part-tree"].map(|ending| self.dir.join(format!("{hash}.{size_bytes}.{ending}")))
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
    let (hash, size_bytes) = name.strip_suffix(".part")?.split_once('.')?;
    Some((hash.parse().ok()?, size_bytes.parse().ok()?))
}

fn any_size(hash: Hash) -> RangeInclusive<FetchKey> {
    (hash, 0)..=(hash, u64::MAX)
}

fn remove_files(paths: &[PathBuf]) -> Result<(), Error> {
    paths.iter().try_for_each(|path| match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(Error::new("remove", path)(e)),
        _ => Ok(()),
    })
}

/// Files with these names are removed when the store is opened.
const DRAFT_PREFIX: &str = "adding-";
