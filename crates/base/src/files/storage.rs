//! Positional access to the files of rank 0, for ranks that do not share its file system.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use rustix::fs::{AtFlags, CWD, linkat};

use super::{becomes_visible, if_found, locked, open_regular, retry};

/// How a rank reaches the files of its job: datasets, checkpoints and a federation's history.
#[derive(Clone, Debug, Default)]
pub enum Storage {
    /// All ranks see one file system.
    #[default]
    Shared,
    /// They are on this rank's disk, and it serves them to the others.
    Served,
    /// They are on the disk of rank 0.
    Remote(Arc<dyn RemoteFiles>),
}

/// The files of another machine, under the paths that they have there. Every call takes a round
/// trip. A missing file is [`io::ErrorKind::NotFound`].
pub trait RemoteFiles: Debug + Send + Sync {
    /// The length of a file, in bytes.
    fn size(&self, path: &Path) -> io::Result<u64>;
    /// Fills `out` with the bytes from `offset` on.
    fn read(&self, path: &Path, offset: u64, out: &mut [u8]) -> io::Result<()>;
    /// Overwrites bytes of an existing file, without syncing them.
    fn write(&self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()>;
}

/// An open file of a [`Storage`].
#[derive(Clone, Debug)]
pub struct StoredFile(Arc<Place>);

#[derive(Debug)]
enum Place {
    /// Not retried: a failed write may have lost earlier ones.
    Local(Arc<File>),
    ReadOnly(ReadOnlyFile),
    Remote(RemoteFile),
}

/// A local file that is opened again after a failed read.
#[derive(Debug)]
struct ReadOnlyFile {
    path: PathBuf,
    file: Mutex<Arc<File>>,
    size_bytes: u64,
    modified: SystemTime,
    /// Its read and write permissions.
    mode: u32,
    /// Another user can forge a size and a time, but not this. Inode numbers may not be stable.
    owner: u32,
}

#[derive(Debug)]
struct RemoteFile {
    files: Arc<dyn RemoteFiles>,
    path: PathBuf,
    size_bytes: u64,
    /// Read-ahead for small reads: the last windows, with their offsets.
    windows: Mutex<VecDeque<(u64, Vec<u8>)>>,
}

impl Storage {
    /// Opens a file to read it.
    pub fn open(&self, path: &Path) -> io::Result<StoredFile> {
        let Self::Remote(files) = self else {
            let file = retry(path, || ReadOnlyFile::open(path))?;
            return Ok(StoredFile(Arc::new(Place::ReadOnly(file))));
        };
        let size_bytes = files.size(path)?;
        let files = files.clone();
        let windows = Mutex::default();
        let file = RemoteFile { files, path: path.to_owned(), size_bytes, windows };
        Ok(StoredFile(Arc::new(Place::Remote(file))))
    }

    /// Opens an existing file to overwrite parts of it.
    pub fn open_to_write(&self, path: &Path) -> io::Result<StoredFile> {
        match self {
            Self::Remote(_) => self.open(path),
            _ => OpenOptions::new().write(true).open(path).map(StoredFile::from),
        }
    }

    /// Reads at most `max_bytes` of a file.
    pub fn read(&self, path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
        self.open(path)?.read_start(max_bytes)
    }

    /// Whether this rank sees `path`, which rank 0 has. It waits out a stale name, as
    /// [`becomes_visible`] does. Remote files are rank 0's own.
    pub fn sees(&self, path: &Path) -> bool {
        self.is_remote() || becomes_visible(path)
    }

    /// Whether the files are on another machine.
    pub fn is_remote(&self) -> bool {
        matches!(self, Self::Remote(_))
    }

    /// The share of `rank` of `ranks` in reading whole files, as its index and the number of
    /// readers. Files that only one rank has are cheapest to read there.
    pub fn reader_share(&self, rank: usize, ranks: usize) -> Option<(usize, usize)> {
        match self {
            Self::Shared => Some((rank, ranks)),
            Self::Served => Some((0, 1)),
            Self::Remote(_) => None,
        }
    }
}

/// File locations never affect results.
impl PartialEq for Storage {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Storage {}

impl From<File> for StoredFile {
    fn from(file: File) -> Self {
        Self(Arc::new(Place::Local(Arc::new(file))))
    }
}

impl StoredFile {
    /// The file, if it is on this machine.
    pub fn local(&self) -> Option<Arc<File>> {
        match &*self.0 {
            Place::Local(file) => Some(file.clone()),
            Place::ReadOnly(file) => Some(locked(&file.file).clone()),
            Place::Remote(_) => None,
        }
    }

    /// Its length.
    pub fn size_bytes(&self) -> io::Result<u64> {
        match &*self.0 {
            Place::Local(file) => Ok(file.metadata()?.len()),
            Place::ReadOnly(file) => Ok(file.size_bytes),
            Place::Remote(file) => Ok(file.size_bytes),
        }
    }

    /// Reads its first `max_bytes`, or all if it is shorter.
    pub fn read_start(&self, max_bytes: u64) -> io::Result<Vec<u8>> {
        let length = self.size_bytes()?.min(max_bytes) as usize;
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(length)?;
        bytes.resize(length, 0);
        self.read_exact_at(&mut bytes, 0).map(|()| bytes)
    }

    /// Fills `out` with the bytes from `offset` on.
    pub fn read_exact_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        match &*self.0 {
            Place::Local(file) => file.read_exact_at(out, offset),
            Place::ReadOnly(file) => file.read(out, offset),
            Place::Remote(file) => file.read(out, offset),
        }
    }

    /// Overwrites the bytes from `offset` on.
    pub fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        match &*self.0 {
            Place::Local(file) => file.write_all_at(bytes, offset),
            Place::ReadOnly(_) => Err(io::ErrorKind::PermissionDenied.into()),
            Place::Remote(file) => file.files.write(&file.path, offset, bytes),
        }
    }

    /// Creates the hard link `to`, which is never a symlink. On Linux it links the open file, even
    /// if its path now leads elsewhere.
    ///
    /// # Errors
    /// If `to` exists or is on another file system, or this file is deleted, remote or writable.
    pub fn hard_link(&self, to: &Path) -> io::Result<()> {
        let source = self.read_only()?;
        let file = locked(&source.file);
        let from = if cfg!(target_os = "linux") {
            format!("/proc/self/fd/{}", file.as_raw_fd()).into()
        } else {
            source.path.clone()
        };
        Ok(linkat(CWD, &from, CWD, to, AtFlags::SYMLINK_FOLLOW)?)
    }

    /// Replaces `to` with a synced copy of the open file, without widening its permissions.
    ///
    /// # Errors
    /// If a read or write fails, or this file is remote or writable.
    pub fn copy(&self, to: &Path) -> io::Result<()> {
        let source = self.read_only()?;
        // Truncating `to` would write through a link.
        if_found(fs::remove_file(to))?;
        let copy = OpenOptions::new().write(true).create_new(true).mode(source.mode).open(to)?;
        let mut buffer = vec![0; COPY_BYTES];
        for offset in (0..source.size_bytes).step_by(COPY_BYTES) {
            let chunk = &mut buffer[..COPY_BYTES.min((source.size_bytes - offset) as usize)];
            // Within the caller's `retry`, `read` makes one attempt and would keep a stale handle.
            source.read(chunk, offset).inspect_err(|_| _ = source.reopen())?;
            copy.write_all_at(chunk, offset)?;
        }
        copy.sync_all()
    }

    fn read_only(&self) -> io::Result<&ReadOnlyFile> {
        match &*self.0 {
            Place::ReadOnly(file) => Ok(file),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}

impl ReadOnlyFile {
    fn open(path: &Path) -> io::Result<Self> {
        let file = open_regular(path)?;
        let found = file.metadata()?;
        let file = Mutex::new(Arc::new(file));
        Ok(Self {
            path: path.to_owned(),
            file,
            size_bytes: found.len(),
            modified: found.modified()?,
            mode: found.mode() & 0o666,
            owner: found.uid(),
        })
    }

    fn read(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        let mut has_failed = false;
        retry(&self.path, || {
            if has_failed {
                self.reopen()?;
            }
            let file = locked(&self.file).clone();
            file.read_exact_at(out, offset).inspect_err(|_| has_failed = true)
        })
    }

    fn reopen(&self) -> io::Result<()> {
        let new = Self::open(&self.path)?;
        if new.size_bytes != self.size_bytes
            || new.modified != self.modified
            || new.owner != self.owner
        {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "it was replaced while it was read",
            ));
        }
        locked(&self.file).clone_from(&locked(&new.file));
        Ok(())
    }
}

impl RemoteFile {
    fn read(&self, mut out: &mut [u8], mut offset: u64) -> io::Result<()> {
        if offset.saturating_add(out.len() as u64) > self.size_bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if out.len() as u64 >= WINDOW_BYTES {
            return self.files.read(&self.path, offset, out);
        }
        let mut windows = locked(&self.windows);
        while !out.is_empty() {
            let start = offset - offset % WINDOW_BYTES;
            let Some((_, bytes)) = windows.iter().find(|(at, _)| *at == start) else {
                let mut bytes = vec![0; WINDOW_BYTES.min(self.size_bytes - start) as usize];
                self.files.read(&self.path, start, &mut bytes)?;
                windows.truncate(WINDOWS - 1);
                windows.push_front((start, bytes));
                continue;
            };
            let bytes = &bytes[(offset - start) as usize..];
            let (now, later) = out.split_at_mut(out.len().min(bytes.len()));
            now.copy_from_slice(&bytes[..now.len()]);
            offset += now.len() as u64;
            out = later;
        }
        Ok(())
    }
}

/// About the bandwidth-delay product of 100 Mbit/s and 50 ms.
const WINDOW_BYTES: u64 = 512 << 10;
/// Threads that decode neighbouring blocks read on both sides of a window's end.
const WINDOWS: usize = 2;
/// The default stripe size of Lustre.
const COPY_BYTES: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// One file in memory, which counts its reads.
    #[derive(Debug)]
    struct Counting(Vec<u8>, AtomicUsize);

    impl RemoteFiles for Counting {
        fn size(&self, _: &Path) -> io::Result<u64> {
            Ok(self.0.len() as u64)
        }
        fn read(&self, _: &Path, offset: u64, out: &mut [u8]) -> io::Result<()> {
            self.1.fetch_add(1, Ordering::Relaxed);
            out.copy_from_slice(&self.0[offset as usize..][..out.len()]);
            Ok(())
        }
        fn write(&self, _: &Path, _: u64, _: &[u8]) -> io::Result<()> {
            unreachable!("the test only reads")
        }
    }

    #[test]
    fn links_and_copies_ignore_a_swapped_path() {
        let temp = tempfile::tempdir().unwrap();
        let [path, moved, secret, link, copy] =
            ["path", "moved", "secret", "link", "copy"].map(|name| temp.path().join(name));
        let bytes: Vec<u8> = (0..2 * COPY_BYTES + 777).map(|i| (i % 251) as u8).collect();
        fs::write(&path, &bytes).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o4700)).unwrap();
        fs::write(&secret, "secret").unwrap();
        let file = Storage::Shared.open(&path).unwrap();
        fs::rename(&path, &moved).unwrap();
        symlink(&secret, &path).unwrap();
        symlink(&secret, &copy).unwrap();

        file.copy(&copy).unwrap();
        assert!(fs::read(&copy).unwrap() == bytes);
        assert_eq!(copy.metadata().unwrap().mode() & 0o7777, 0o600);
        assert_eq!(fs::read(&secret).unwrap(), b"secret");
        if cfg!(target_os = "linux") {
            file.hard_link(&link).unwrap();
            assert_eq!(link.symlink_metadata().unwrap().ino(), moved.metadata().unwrap().ino());
        }
    }

    #[test]
    fn failed_copy_renews_the_source_handle() {
        let temp = tempfile::tempdir().unwrap();
        let [path, copy] = ["path", "copy"].map(|name| temp.path().join(name));
        fs::write(&path, "weights").unwrap();
        let file = Storage::Shared.open(&path).unwrap();
        let unreadable = OpenOptions::new().write(true).open(&path).unwrap();
        *locked(&file.read_only().unwrap().file) = Arc::new(unreadable);
        file.copy(&copy).unwrap_err();
        file.copy(&copy).unwrap();
        assert_eq!(fs::read(&copy).unwrap(), b"weights");
    }

    #[test]
    fn small_sequential_reads_take_one_round_trip_per_window() {
        // Two windows and a part, in pieces that straddle their ends.
        let bytes: Vec<u8> = (0..2 * WINDOW_BYTES + 777).map(|i| (i % 251) as u8).collect();
        let remote = Arc::new(Counting(bytes.clone(), 0.into()));
        let file = Storage::Remote(remote.clone()).open(Path::new("any")).unwrap();
        for (index, want) in bytes.chunks(1001).enumerate() {
            let mut got = vec![0; want.len()];
            file.read_exact_at(&mut got, 1001 * index as u64).unwrap();
            assert_eq!(got, want);
        }
        assert_eq!(remote.1.load(Ordering::Relaxed), 3);
        assert_eq!(file.read_start(u64::MAX).unwrap(), bytes);
        for offset in [bytes.len() as u64 - 1, u64::MAX] {
            let error = file.read_exact_at(&mut [0; 2], offset).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        }
    }
}
