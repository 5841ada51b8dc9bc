//! Restores the directories and small files that a purge of scratch space deletes under a running
//! process. Purges go by age, so they hit what is written only once.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::{
    are_retries_enabled, exists, locked, metadata, read, replace_private, without_retries,
};

#[derive(Clone)]
struct KeptEntry {
    permissions: Permissions,
    /// `None` for a directory.
    contents: Option<Vec<u8>>,
}

/// Remembers a small file as it is now, or a directory without its entries, to restore it if it
/// disappears. Does nothing if it is absent or a symlink to a file, or unless
/// [retries](super::enable_retries) are on.
pub fn keep(path: &Path) {
    if are_retries_enabled()
        && let Some(entry) = KeptEntry::read(path)
    {
        locked(&KEPT).insert(path.to_owned(), entry);
    }
}

/// Restores what is [kept](keep) in `dir`, as far as that is possible without waiting.
pub fn restore_kept(dir: &Path) {
    restore(|kept| kept.starts_with(dir));
}

/// Restores what is kept of `path` and its ancestors. Returns whether any of them is kept.
pub(super) fn restore_above(path: &Path) -> bool {
    restore(|kept| path.starts_with(kept))
}

fn restore(is_wanted: impl Fn(&Path) -> bool) -> bool {
    let mut wanted = locked(&KEPT).clone();
    wanted.retain(|path, _| is_wanted(path));
    // A directory sorts before its entries.
    for (path, entry) in &wanted {
        if without_retries(|| !exists(path) && entry.write(path).is_ok()) {
            warn_restored(path);
        }
    }
    !wanted.is_empty()
}

pub(super) fn warn_restored(path: &Path) {
    tracing::warn!("{} was deleted while in use, and has been created again", path.display());
}

impl KeptEntry {
    fn read(path: &Path) -> Option<Self> {
        let found = metadata(path).ok()?;
        // Restoring a symlink as a file would copy its target, which may be a secret.
        if !found.is_dir() && path.is_symlink() {
            return None;
        }
        let contents = if found.is_dir() { None } else { Some(read(path).ok()??) };
        Some(Self { permissions: found.permissions(), contents })
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        match &self.contents {
            Some(bytes) => replace_private(path, bytes).map_err(|error| error.source)?,
            // Not its parents: their file system may be unmounted.
            None => DirBuilder::new().mode(self.permissions.mode()).create(path)?,
        }
        fs::set_permissions(path, self.permissions.clone())
    }
}

static KEPT: Mutex<BTreeMap<PathBuf, KeptEntry>> = Mutex::new(BTreeMap::new());
