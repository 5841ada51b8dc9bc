//! One repository's folder in the cache that Python's `huggingface_hub` uses too
//! (<https://huggingface.co/docs/huggingface_hub/guides/manage-cache>).
//!
//! ```text
//! KINDs--OWNER--NAME/refs/REVISION           the commit that a branch or tag last pointed to
//!                    blobs/ETAG              a file's contents
//!                    snapshots/COMMIT/FILE   a link to a blob
//!                    listings/COMMIT.json    all files of the commit; only this program has it
//!                    records/COMMIT/FIELD/   JSON files, unpacked by the `field` of their card
//! .locks/KINDs--OWNER--NAME/ETAG/            locked by whoever downloads the blob
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files::{DirLock, Error, Readers};
use neuroshard_base::format::Format;
use neuroshard_base::{files, format};
use serde::{Deserialize, Serialize};

use super::name::{HubName, RepositoryKind, is_commit, is_safe_path};

/// What a commit holds. Once this is cached, choosing among its files needs no network.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Listing {
    /// The bytes of each file, by its path.
    pub sizes: BTreeMap<String, u64>,
    /// The subsets that the card of a dataset declares.
    pub configs: serde_json::Value,
}

pub(super) struct RepositoryCache {
    dir: PathBuf,
    locks: PathBuf,
}

impl RepositoryCache {
    pub fn new(cache: &Path, kind: RepositoryKind, name: &HubName) -> Self {
        let folder = format!("{kind}s--{}", name.repository.replace('/', "--"));
        Self { dir: cache.join(&folder), locks: cache.join(".locks").join(folder) }
    }

    /// Creates the folder, or closes it, so that only these `readers` reach its files.
    pub fn restrict(&self, readers: &Readers) -> Result<(), Error> {
        readers.create_dir(&self.dir)
    }

    /// The commit that `revision` pointed to when it was last looked up.
    pub fn commit_of(&self, revision: &str) -> Option<String> {
        let bytes = read(&self.dir.join("refs").join(revision), 64)?;
        Some(String::from_utf8(bytes).ok()?.trim().to_owned()).filter(|text| is_commit(text))
    }

    pub fn remember_commit(&self, revision: &str, commit: &str) -> Result<(), Error> {
        let path = self.dir.join("refs").join(revision);
        files::store_in_cache(&path, &self.locks.join("refs"), commit.as_bytes())
    }

    /// `None` if it is missing or damaged, since the server has it too.
    pub fn listing(&self, commit: &str) -> Result<Option<Listing>, Diagnostic> {
        let path = self.listing_path(commit);
        match read(&path, MAX_LISTING_BYTES).map(|json| LISTING.parse::<Listing>(&json)) {
            Some(Ok(listing)) if listing.sizes.keys().all(|it| is_safe_path(it)) => {
                Ok(Some(listing))
            }
            Some(Err(error @ format::Error::Version(_))) => Err(error.in_file(&path)),
            _ => Ok(None),
        }
    }

    pub fn remember_listing(&self, commit: &str, listing: &Listing) -> Result<(), Error> {
        let json = LISTING.to_text(listing).expect("its keys are strings");
        let locks = self.locks.join("listings");
        files::store_in_cache(&self.listing_path(commit), &locks, json.as_bytes())
    }

    fn listing_path(&self, commit: &str) -> PathBuf {
        self.dir.join("listings").join(format!("{commit}.json"))
    }

    pub fn snapshot(&self, commit: &str) -> PathBuf {
        self.dir.join("snapshots").join(commit)
    }

    pub fn blob(&self, etag: &str) -> PathBuf {
        self.dir.join("blobs").join(etag)
    }

    pub fn records(&self, commit: &str, field: &str, file: &str) -> PathBuf {
        let field: String = field.bytes().map(|byte| format!("{byte:02x}")).collect();
        self.dir.join("records").join(commit).join(field).join(format!("{file}.jsonl"))
    }

    /// Waits until `file` exists, or until this process has the `lock` and must write it.
    pub fn lock_missing(
        &self,
        file: &Path,
        lock: &str,
        notify: impl FnOnce(&str),
    ) -> Result<Option<DirLock>, Error> {
        let lock = files::lock_unless_done(file, &self.locks.join(lock), || file.is_file(), notify);
        create_parent(file).and(lock)
    }

    /// Makes the blob `etag` the `file` of a snapshot.
    pub fn link(&self, commit: &str, file: &str, etag: &str) -> Result<(), Error> {
        let path = self.snapshot(commit).join(file);
        create_parent(&path)?;
        let root = "../".repeat(2 + file.matches('/').count());
        match std::os::unix::fs::symlink(format!("{root}blobs/{etag}"), &path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && is_file(&path) => Ok(()),
            linked => linked.map_err(Error::new("create", &path)),
        }
    }
}

/// Whether the cache has this file, even if another host has only just written it.
pub(super) fn is_file(path: &Path) -> bool {
    path.is_file() || {
        files::refresh(path);
        path.is_file()
    }
}

fn read(path: &Path, max_bytes: u64) -> Option<Vec<u8>> {
    is_file(path).then(|| files::read_regular(path, max_bytes).ok())?
}

fn create_parent(path: &Path) -> Result<(), Error> {
    path.parent().map_or(Ok(()), |dir| files::create_dir(dir, 0o777))
}

const LISTING: Format = Format::json(1, &[]);
const MAX_LISTING_BYTES: u64 = 256 << 20;
