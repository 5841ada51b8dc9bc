//! Atomic, crash-safe writes of files and directories.
//!
//! Each is written under a temporary name in the same directory, synced and renamed, so a reader
//! sees the old or the new version, even after a crash. Leftovers have names that start with a dot.
//! A path that the user names is written through a [`StagedDir`] or a [`StagedFile`].
//!
//! These functions [`retry`] transient errors. Code that uses a [`File`] itself wraps the whole
//! operation in [`retry`], or in [`optional`].

mod cache;
mod damaged;
mod dir;
mod journaled;
mod kept;
mod links;
mod lock;
mod readers;
mod retry;
mod shared;
mod staged;
mod storage;
mod temporary;

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

pub use cache::{lock_unless_done, store_in_cache, user_cache_dir};
pub use damaged::{copy_aside, is_set_aside, set_aside};
pub use dir::{
    ScratchDir, create_dir, follow_link, grant, is_group_shared, is_occupied, is_unfinished,
    list_names, publish_dir, remove_dir, remove_unfinished, replace_dir, retire_dir, sync_dir,
    unfinished_path,
};
pub use journaled::{AppendFile, JournaledFile};
pub use kept::{keep, restore_kept};
pub use links::{
    check_link, is_untrusted_link, reject_link, reject_links_out_of, resolve_trusted_link,
};
pub use lock::DirLock;
pub use readers::Readers;
pub use retry::{
    FileBackoff, are_retries_enabled, enable_retries, is_transient, optional, retry,
    without_retries,
};
use rustix::fs::OFlags;
pub use shared::{becomes_visible, is_on_local_disk, is_procfs, refresh};
pub use staged::{KindTest, StagedDir, StagedFile};
pub use storage::{RemoteFiles, Storage, StoredFile};
pub use temporary::{Temporary, remove_temporaries};

use crate::diagnostic::Diagnose;

/// A failed file operation.
#[derive(Debug, thiserror::Error)]
#[error("cannot {doing} {}", .path.display())]
pub struct Error {
    pub doing: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

impl Diagnose for Error {}

impl Error {
    /// For `map_err`.
    pub fn new(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self { doing, path: path.to_owned(), source }
    }
}

/// Like [`fs::metadata`].
pub fn metadata(path: &Path) -> io::Result<fs::Metadata> {
    retry(path, || fs::metadata(path))
}

/// Like [`Path::exists`], but an outage never makes a file look absent. If it lasts, the answer is
/// `true`, and using the file reports the error.
pub fn exists(path: &Path) -> bool {
    retry(path, || path.try_exists()).unwrap_or_else(|error| is_transient(&error))
}

/// Like [`Path::is_dir`], with outages treated as in [`exists`].
pub fn is_dir(path: &Path) -> bool {
    metadata(path).map_or_else(|error| is_transient(&error), |found| found.is_dir())
}

/// Opens a file to read it. `None` if it does not exist.
pub fn open(path: &Path) -> Result<Option<File>, Error> {
    retry(path, || if_found(File::open(path))).map_err(Error::new("read", path))
}

/// Reads a file. `None` if it does not exist.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    retry(path, || if_found(fs::read(path))).map_err(Error::new("read", path))
}

/// Reads at most `max_bytes` of a file. `None` if it does not exist.
pub fn read_start(path: &Path, max_bytes: u64) -> Result<Option<Vec<u8>>, Error> {
    retry(path, || {
        let Some(file) = open(path)? else { return Ok(None) };
        let mut bytes = Vec::new();
        file.take(max_bytes).read_to_end(&mut bytes).map_err(Error::new("read", path))?;
        Ok(Some(bytes))
    })
}

/// Like [`fs::read_to_string`].
pub fn read_to_string(path: &Path) -> io::Result<String> {
    retry(path, || fs::read_to_string(path))
}

/// Reads a whole file. Fails with [`io::ErrorKind::FileTooLarge`] beyond `max_bytes`, even if its
/// metadata has no size, as for a symlink to `/dev/zero`.
pub fn read_bounded(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    read_bounded_with(path, max_bytes, |path| File::open(path))
}

/// Like [`read_bounded`], but with [`open_regular`]: an unpacked archive can contain a FIFO.
pub fn read_regular(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    read_bounded_with(path, max_bytes, open_regular)
}

fn read_bounded_with(
    path: &Path,
    max_bytes: u64,
    open: fn(&Path) -> io::Result<File>,
) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    retry(path, || {
        bytes.clear();
        open(path)?.take(max_bytes + 1).read_to_end(&mut bytes)
    })?;
    if bytes.len() as u64 > max_bytes {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("over {max_bytes} bytes")));
    }
    Ok(bytes)
}

/// Like [`File::open`], but rejects a FIFO or a device, which could block forever. Not retried.
pub fn open_regular(path: &Path) -> io::Result<File> {
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    File::open(path)
}

/// Removes a file that may not exist.
pub fn remove_file(path: &Path) -> Result<(), Error> {
    retry(path, || if_found(fs::remove_file(path))).map(drop).map_err(Error::new("remove", path))
}

/// Like [`fs::rename`].
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let mut may_be_done = false;
    retry(to, || match fs::rename(from, to) {
        // The server has executed an earlier attempt, whose reply was lost.
        Err(_) if may_be_done && !exists(from) && to.exists() => Ok(()),
        renamed => renamed.inspect_err(|error| may_be_done |= is_transient(error)),
    })
}

/// Creates and syncs a file that must not exist. On error, no file is left behind.
pub fn write_new(path: &Path, parts: &[&[u8]]) -> Result<(), Error> {
    let mut is_left_over = false;
    retry(path, || {
        if is_left_over {
            remove_file(path)?;
        }
        let mut file = File::create_new(path).map_err(Error::new("create", path))?;
        let written = parts.iter().try_for_each(|part| file.write_all(part));
        written.and_then(|()| file.sync_all()).map_err(|source| {
            is_left_over = remove_file(path).is_err();
            Error::new("write", path)(source)
        })
    })
}

/// Atomically creates or replaces a file.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    replace_with_parts(path, &[bytes])
}

/// Like [`replace`], with `value` as JSON that people can read.
pub fn replace_json(path: &Path, value: &impl serde::Serialize) -> Result<(), Error> {
    let json = serde_json::to_vec_pretty(value).map_err(io::Error::from);
    replace_with_parts(path, &[&json.map_err(Error::new("write", path))?, b"\n"])
}

/// Like [`replace`], with the concatenation of `parts`.
pub fn replace_with_parts(path: &Path, parts: &[&[u8]]) -> Result<(), Error> {
    retry(path, || write_draft(&draft_options(), &draft_path(path), path, parts))
}

/// Opens the [`draft_path`] of a file too large for [`replace`]. Finish with [`publish_file`].
pub fn create_draft(path: &Path) -> Result<File, Error> {
    open_draft(&draft_options(), &draft_path(path), path)
}

fn draft_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).custom_flags(NO_LINK);
    options
}

/// Like [`replace`], but with mode 0600, and safe for concurrent writers.
pub fn replace_private(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    let mut draft = draft_path(path).into_os_string();
    draft.push(format!("-{}", std::process::id()));
    retry(path, || {
        // Left by a crash, or planted by another user to read the contents.
        let _ = fs::remove_file(&draft);
        let mut options = OpenOptions::new();
        write_draft(
            options.write(true).create_new(true).mode(0o600),
            draft.as_ref(),
            path,
            &[bytes],
        )
    })
}

fn open_draft(options: &OpenOptions, draft: &Path, path: &Path) -> Result<File, Error> {
    // A device such as /dev/null must not become a file.
    if fs::metadata(path).is_ok_and(|old| !old.is_file()) {
        let why =
            io::Error::new(io::ErrorKind::InvalidInput, "it exists and is not a regular file");
        return Err(Error::new("write", path)(why));
    }
    let opened = options.open(draft).or_else(|error| match error.kind() {
        // In a shared directory, another user's crash may have left it.
        io::ErrorKind::PermissionDenied if fs::remove_file(draft).is_ok() => options.open(draft),
        _ => Err(error),
    });
    opened.map_err(Error::new("write", path))
}

fn write_draft(
    options: &OpenOptions,
    draft: &Path,
    path: &Path,
    parts: &[&[u8]],
) -> Result<(), Error> {
    let mut file = open_draft(options, draft, path)?;
    let written =
        parts.iter().try_for_each(|part| file.write_all(part)).map_err(Error::new("write", path));
    written.and_then(|()| publish_file(&file, draft, path)).inspect_err(|_| {
        let _ = fs::remove_file(draft);
    })
}

/// Syncs a file that was written as `draft`, and renames it to `path`. This is not retried: after a
/// failure, the draft must be written again.
pub fn publish_file(file: &File, draft: &Path, path: &Path) -> Result<(), Error> {
    file.sync_all().and_then(|()| fs::rename(draft, path)).map_err(Error::new("write", path))
}

/// The bytes that this user can still write to the disk of `dir`.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(dir)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// The temporary name under which `path` is written.
pub fn draft_path(path: &Path) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(".unfinished");
    path.with_file_name(name)
}

fn if_found<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Ignores poisoning: this module's shared values are valid after every statement.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Prevents symlink attacks on drafts and locks in directories that others can write to.
const NO_LINK: i32 = OFlags::NOFOLLOW.bits().cast_signed();

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn planted_symlinks_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let other = dir.path().join("other");
        fs::write(&other, "precious").unwrap();
        symlink(&other, draft_path(&path)).unwrap();
        symlink(&other, dir.path().join(".lock-1")).unwrap();
        assert!(replace(&path, b"new").is_err());
        assert!(create_draft(&path).is_err());
        assert!(DirLock::take(dir.path()).is_err());
        // The other user's file, which they can read.
        let mut draft = draft_path(&path).into_os_string();
        draft.push(format!("-{}", std::process::id()));
        fs::write(&draft, "").unwrap();
        let theirs = File::open(&draft).unwrap();
        replace_private(&path, b"mine").unwrap();
        assert_eq!(theirs.metadata().unwrap().len(), 0);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read(&other).unwrap(), b"precious");
    }

    #[test]
    fn files_are_replaced_without_leftovers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        assert_eq!(read(&path).unwrap(), None);
        for bytes in [&b"old"[..], b"new"] {
            // A leftover of a crash.
            fs::write(draft_path(&path), "a longer draft").unwrap();
            replace(&path, bytes).unwrap();
            assert_eq!(read(&path).unwrap().unwrap(), bytes);
        }
        replace_private(&path, b"mine").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(write_new(&path, &[b"other"]).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"mine");
        write_new(&dir.path().join("b"), &[b"in ", b"parts"]).unwrap();
        assert_eq!(fs::read(dir.path().join("b")).unwrap(), b"in parts");
        // A directory is in the way.
        fs::create_dir_all(dir.path().join("c/d")).unwrap();
        assert!(replace(&dir.path().join("c"), b"").is_err());
        // Nor is a device replaced.
        let socket = UnixListener::bind(dir.path().join("s")).unwrap();
        assert!(replace(&dir.path().join("s"), b"").unwrap_err().to_string().contains("write"));
        drop(socket);
        fs::remove_file(dir.path().join("s")).unwrap();
        assert_eq!(list_names(dir.path()).unwrap().len(), 3);
    }

    #[test]
    fn endless_files_are_rejected() {
        let zeros = Path::new("/dev/zero");
        assert_eq!(read_bounded(zeros, 100).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(Storage::Shared.open(zeros).unwrap_err().to_string(), "not a regular file");
    }
}
