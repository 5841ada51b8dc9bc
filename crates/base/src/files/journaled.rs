//! Files that are modified in place, and so cannot be retried by writing them anew.

use std::fs::{self, File};
use std::io::{self, Seek};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::dir::parent;
use super::kept::warn_restored;
use super::{NO_LINK, draft_path, exists, optional, reject_link, retry, sync_dir};

/// A file that keeps its changes in memory until they are synced. After any error it opens the
/// file again and repeats them all, so a sync that succeeds after a failed one is still durable.
/// All its operations [`retry`].
#[derive(Debug)]
pub struct JournaledFile {
    path: PathBuf,
    file: File,
    inode: u64,
    /// The changes since the last sync.
    journal: Vec<Change>,
    /// How many of them `file` has.
    applied: usize,
    needs_reopening: bool,
}

#[derive(Debug)]
enum Change {
    Write { offset: u64, bytes: Vec<u8> },
    Resize(u64),
}

impl JournaledFile {
    /// Opens or creates the file at `path`.
    pub fn open(path: &Path) -> io::Result<Self> {
        retry(path, || {
            let file =
                File::options().read(true).write(true).create(true).truncate(false).open(path)?;
            let inode = file.metadata()?.ino();
            let path = path.to_owned();
            Ok(Self { path, file, inode, journal: Vec::new(), applied: 0, needs_reopening: false })
        })
    }

    /// Queues a write at `offset`.
    pub fn write_at(&mut self, bytes: &[u8], offset: u64) {
        self.journal.push(Change::Write { offset, bytes: bytes.to_vec() });
    }

    /// Queues a change of its length.
    pub fn resize(&mut self, size_bytes: u64) {
        self.journal.push(Change::Resize(size_bytes));
    }

    /// Makes the queued changes visible to readers.
    pub fn flush(&mut self) -> io::Result<()> {
        self.with_file(|_| Ok(()))
    }

    /// Its length after the queued changes.
    pub fn size_bytes(&mut self) -> io::Result<u64> {
        self.with_file(|file| Ok(file.metadata()?.len()))
    }

    /// Fills `out` with the bytes from `offset` on, after the queued changes.
    pub fn read_exact_at(&mut self, out: &mut [u8], offset: u64) -> io::Result<()> {
        self.with_file(|file| file.read_exact_at(out, offset))
    }

    /// Makes all changes durable. A file that has been deleted is restored first. Fails if it
    /// has been replaced, since nobody would find the changes.
    pub fn sync(&mut self) -> io::Result<()> {
        self.needs_reopening |= !fs::metadata(&self.path).is_ok_and(|it| it.ino() == self.inode);
        self.with_file(File::sync_data)?;
        self.journal.clear();
        self.applied = 0;
        Ok(())
    }

    fn with_file<T>(&mut self, mut operation: impl FnMut(&File) -> io::Result<T>) -> io::Result<T> {
        retry(&self.path.clone(), || {
            let outcome = self.apply().and_then(|()| operation(&self.file));
            self.needs_reopening = outcome.is_err();
            outcome
        })
    }

    fn apply(&mut self) -> io::Result<()> {
        if self.needs_reopening {
            self.applied = 0;
            self.reopen()?;
        }
        for change in &self.journal[self.applied..] {
            match change {
                Change::Write { offset, bytes } => self.file.write_all_at(bytes, *offset)?,
                Change::Resize(size_bytes) => self.file.set_len(*size_bytes)?,
            }
        }
        self.applied = self.journal.len();
        Ok(())
    }

    fn reopen(&mut self) -> io::Result<()> {
        let file = match File::options().read(true).write(true).open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return self.restore(),
            opened => opened?,
        };
        // The journal would corrupt any other file, such as a backup.
        if file.metadata()?.ino() != self.inode {
            return Err(io::Error::other("the file was replaced while it was in use"));
        }
        self.file = file;
        Ok(())
    }

    /// Copies a deleted file back. Its handle still reads it, unless an NFS server has deleted it.
    fn restore(&mut self) -> io::Result<()> {
        let draft = draft_path(&self.path);
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(true).custom_flags(NO_LINK);
        let mut copy = options.open(&draft)?;
        self.file.rewind()?;
        io::copy(&mut self.file, &mut copy)?;
        copy.sync_all()?;
        let inode = copy.metadata()?.ino();
        fs::rename(&draft, &self.path)?;
        self.file = copy;
        self.inode = inode;
        warn_restored(&self.path);
        sync_dir(parent(&self.path)).map_err(|error| error.source)
    }
}

/// A log whose appends neither wait nor fail. What cannot be written stays in memory and is written
/// later at the same offset, so no record is torn, lost or repeated.
#[derive(Debug)]
pub struct AppendFile {
    file: JournaledFile,
    size_bytes: u64,
    /// When it was last checked for having been deleted, or retried.
    checked_at: Instant,
}

impl AppendFile {
    /// Opens or creates the file at `path`, and truncates it to `size_bytes`. Fails on a symlink.
    pub fn open(path: &Path, size_bytes: u64) -> io::Result<Self> {
        reject_link(path)?;
        let mut file = JournaledFile::open(path)?;
        file.resize(size_bytes);
        file.flush()?;
        Ok(Self { file, size_bytes, checked_at: Instant::now() })
    }

    pub fn path(&self) -> &Path {
        &self.file.path
    }

    /// Appends a record. Readers see it at once, unless the disk fails.
    pub fn append(&mut self, record: &[u8]) {
        self.file.write_at(record, self.size_bytes);
        self.size_bytes += record.len() as u64;
        if !self.file.needs_reopening || self.checked_at.elapsed() >= CHECK_INTERVAL {
            optional(&self.file.path.clone(), || self.write_pending());
        }
    }

    /// Makes all records durable, with [`retry`].
    pub fn sync(&mut self) -> io::Result<()> {
        self.file.sync()
    }

    fn write_pending(&mut self) -> io::Result<()> {
        if self.checked_at.elapsed() >= CHECK_INTERVAL {
            self.checked_at = Instant::now();
            self.file.needs_reopening |= !exists(self.path());
        }
        let is_long = self.file.journal.len() >= MAX_UNSYNCED_RECORDS;
        let written = if is_long { self.file.sync() } else { self.file.flush() };
        let is_stale = |error: &io::Error| error.kind() == io::ErrorKind::StaleNetworkFileHandle;
        if written.as_ref().is_err_and(is_stale) && !exists(self.path()) {
            self.file = JournaledFile::open(self.path())?;
            self.size_bytes = 0;
            tracing::warn!("{} was deleted; its earlier records are lost", self.path().display());
            return Ok(());
        }
        written
    }
}

impl Drop for AppendFile {
    fn drop(&mut self) {
        optional(&self.file.path.clone(), || self.file.flush());
    }
}

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A few megabytes of metrics.
const MAX_UNSYNCED_RECORDS: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_sync_is_followed_by_all_unsynced_writes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let mut file = JournaledFile::open(&path).unwrap();
        file.write_at(b"block ", 0);
        file.sync().unwrap();
        // A device that drops what it is given, and refuses to sync.
        file.file = File::create("/dev/null").unwrap();
        file.write_at(b"vote", 6);
        file.flush().unwrap();
        assert!(file.sync().is_err());
        file.sync().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"block vote");
    }

    #[test]
    fn a_deleted_file_is_restored_and_a_replaced_one_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let mut log = AppendFile::open(&path, 0).unwrap();
        log.append(b"one ");
        log.sync().unwrap();
        fs::remove_file(&path).unwrap();
        log.append(b"two");
        log.sync().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"one two");
        crate::files::replace(&path, b"backup").unwrap();
        log.append(b"three");
        assert!(log.sync().is_err());
        assert_eq!(fs::read(&path).unwrap(), b"backup");
    }

    #[test]
    fn log_is_not_written_through_a_symlink() {
        let temp = tempfile::tempdir().unwrap();
        let [log, target] = ["log", "target"].map(|name| temp.path().join(name));
        std::os::unix::fs::symlink(&target, &log).unwrap();
        assert!(AppendFile::open(&log, 0).is_err() && !target.exists());
    }
}
