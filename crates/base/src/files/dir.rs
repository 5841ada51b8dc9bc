//! Atomic creation, replacement and removal of directories.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::{Error, Temporary, exists, if_found, kept, metadata, rename, retry};

/// A private directory under the system's temporary directory, removed recursively on drop.
#[derive(Debug)]
pub struct ScratchDir {
    path: PathBuf,
    _temporary: Temporary,
}

impl ScratchDir {
    /// Creates an empty one.
    pub fn create() -> Result<Self, Error> {
        Self::create_in(&std::env::temp_dir())
    }

    /// Creates an empty one in `temporary` instead.
    pub fn create_in(temporary: &Path) -> Result<Self, Error> {
        let process = std::process::id();
        let mut number = 0u64;
        let _creating = Temporary::creating();
        loop {
            let path = temporary.join(format!("neuroshard-{process}-{number}"));
            match retry(&path, || DirBuilder::new().mode(0o700).create(&path)) {
                Ok(()) => return Ok(Self { _temporary: Temporary::new(&path), path }),
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => number += 1,
                Err(e) => return Err(Error::new("create", &path)(e)),
            }
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // Best effort: the system cleans its temporary directory.
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// `mkdir -p` with `mode`, less the umask. An existing directory is left unchanged.
pub fn create_dir(path: &Path, mode: u32) -> Result<(), Error> {
    let mut builder = DirBuilder::new();
    retry(path, || {
        // Purged parents get their own modes back.
        kept::restore_above(path);
        builder.recursive(true).mode(mode).create(path).map_err(Error::new("create", path))
    })
}

/// Whether `dir` has inherited the setgid bit from a directory in which its whole group can write.
/// That group could already replace `dir`, so it is trusted with it.
pub fn is_group_shared(dir: &Path) -> bool {
    let (Ok(own), Ok(parent)) = (metadata(dir), metadata(&dir.join(".."))) else {
        return false;
    };
    let setgid = 0o2000;
    let sticky = 0o1000;
    own.mode() & setgid != 0
        && own.gid() == parent.gid()
        && parent.mode() & (setgid | sticky | 0o020) == setgid | 0o020
}

/// Adds the permission `bits` to a file or directory, unless it has them.
pub fn grant(path: &Path, bits: u32) -> Result<(), Error> {
    let mode =
        retry(path, || fs::symlink_metadata(path)).map_err(Error::new("inspect", path))?.mode();
    if mode & bits == bits {
        return Ok(());
    }
    retry(path, || fs::set_permissions(path, Permissions::from_mode(mode | bits)))
        .map_err(Error::new("share", path))
}

/// Resolves `path` if it is a valid symlink owned by this user, because a directory cannot be
/// renamed onto a symlink. Other users' symlinks are not followed: they could point anywhere.
pub fn follow_link(path: &Path) -> PathBuf {
    // Strip a trailing slash, which would dereference the link.
    let found = fs::symlink_metadata(path.components().as_path());
    let is_own = found
        .is_ok_and(|link| link.is_symlink() && link.uid() == rustix::process::geteuid().as_raw());
    is_own.then(|| fs::canonicalize(path).ok()).flatten().unwrap_or_else(|| path.to_owned())
}

/// Whether `path` is taken by a file, a dangling symlink or a non-empty directory.
pub fn is_occupied(path: &Path) -> Result<bool, Error> {
    match retry(path, || fs::read_dir(path)) {
        Ok(mut entries) => Ok(entries.next().is_some() || path.file_name().is_none()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            Ok(path.file_name().is_none() || path.is_symlink())
        }
        Err(e) if e.kind() == io::ErrorKind::NotADirectory => Ok(true),
        Err(e) => Err(Error::new("read", path)(e)),
    }
}

/// Durably renames a directory whose files are synced. `path` may be an empty directory.
pub fn publish_dir(unfinished: &Path, path: &Path) -> Result<(), Error> {
    sync_dir(unfinished)?;
    rename(unfinished, path).map_err(Error::new("make", path))?;
    sync_dir(parent(path))
}

/// Like [`publish_dir`], but replaces an existing directory, which is removed afterwards.
pub fn replace_dir(unfinished: &Path, path: &Path) -> Result<(), Error> {
    if !exists(path) {
        return publish_dir(unfinished, path);
    }
    let replaced = hide(path)?;
    publish_dir(unfinished, path)?;
    remove_dir(&replaced)
}

/// Renames a directory, then removes it, so that a crash leaves nothing partial under its name.
pub fn retire_dir(path: &Path) -> Result<(), Error> {
    remove_dir(&hide(path)?)
}

/// Renames a directory out of the way and returns its new path.
fn hide(path: &Path) -> Result<PathBuf, Error> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let replaced = unfinished_path(parent(path), &format!("replaced-{name}"));
    remove_dir(&replaced)?;
    rename(path, &replaced).map_err(Error::new("rename", path))?;
    Ok(replaced)
}

/// Removes a directory that may not exist.
pub fn remove_dir(path: &Path) -> Result<(), Error> {
    match retry(path, || fs::remove_dir_all(path)) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(Error::new("remove", path)(e)),
        _ => Ok(()),
    }
}

/// Syncs the entries of a directory (`fsync`).
pub fn sync_dir(path: &Path) -> Result<(), Error> {
    retry(path, || File::open(path)?.sync_all()).map_err(Error::new("sync", path))
}

/// The path for an incomplete directory in `dir`, which [`remove_unfinished`] finds after a crash.
pub fn unfinished_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{UNFINISHED}{name}"))
}

/// Whether `path` is an [`unfinished_path`].
pub fn is_unfinished(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(UNFINISHED.as_bytes()))
}

/// Removes the directories [`unfinished_path`] whose `name` begins with `prefix`.
pub fn remove_unfinished(dir: &Path, prefix: &str) -> Result<(), Error> {
    let prefix = format!("{UNFINISHED}{prefix}");
    let names = list_names(dir)?;
    names.iter().filter(|n| n.starts_with(&prefix)).try_for_each(|n| remove_dir(&dir.join(n)))
}

/// The entry names of a directory, sorted; empty if it does not exist.
pub fn list_names(dir: &Path) -> Result<Vec<String>, Error> {
    let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    let list = || fs::read_dir(dir)?.map(|entry| entry.map(name)).collect();
    let names = retry(dir, || if_found(list())).map_err(Error::new("read", dir))?;
    let mut names: Vec<String> = names.unwrap_or_default();
    names.sort_unstable();
    Ok(names)
}

pub(super) fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// The name prefix of directories that are being written or removed.
const UNFINISHED: &str = ".unfinished-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scratch_dirs_are_unique_and_removed() {
        let all = [0; 3].map(|_| ScratchDir::create().unwrap());
        let paths = all.each_ref().map(|dir| dir.path().to_owned());
        assert!(paths[0] != paths[1] && paths[1] != paths[2] && paths.iter().all(|p| p.is_dir()));
        fs::write(paths[1].join("a"), b"b").unwrap();
        drop(all);
        assert!(!paths.iter().any(|path| path.exists()));
    }

    #[test]
    fn a_scratch_dir_is_new_and_private() {
        let temp = tempfile::tempdir().unwrap();
        let planted = ScratchDir::create_in(temp.path()).unwrap().path().to_owned();
        std::os::unix::fs::symlink(temp.path(), &planted).unwrap();
        let scratch = ScratchDir::create_in(temp.path()).unwrap();
        assert_ne!(scratch.path(), planted);
        assert_eq!(metadata(scratch.path()).unwrap().mode() & 0o077, 0);
    }

    #[test]
    fn dirs_are_replaced_and_crash_leftovers_removed() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let path = temp.path().join("7");
        for text in ["old", "new"] {
            let unfinished = unfinished_path(dir, "7-x");
            fs::create_dir(&unfinished).unwrap();
            fs::write(unfinished.join("a"), text).unwrap();
            fs::create_dir_all(unfinished_path(dir, "replaced-7/left")).unwrap();
            replace_dir(&unfinished, &path).unwrap();
            assert_eq!(fs::read_to_string(path.join("a")).unwrap(), text);
        }
        assert_eq!(list_names(dir).unwrap(), ["7"]);
        for name in ["7-x", "8-x"] {
            fs::create_dir(unfinished_path(dir, name)).unwrap();
        }
        remove_unfinished(dir, "7").unwrap();
        assert_eq!(list_names(dir).unwrap().len(), 2);
        remove_unfinished(dir, "").unwrap();
        retire_dir(&path).unwrap();
        assert!(list_names(dir).unwrap().is_empty());
        assert!(list_names(&path).unwrap().is_empty());
    }
}
